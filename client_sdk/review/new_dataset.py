"""Give a task a new dataset and privacy budget, after checking that no earlier budget has paid for its records."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from ...errors import ConfigError
from ...privacy.guarantee import Coverage
from ..analytics.consent import move_task
from ..approval import load_policy
from ..held_out.keys import SplitDigest
from ..home import SiteHome
from ..isolation.call import NO_CONTROL, Call, Control
from ..isolation.site_tasks import call_task
from ..ledger.balance import list_uses
from ..ledger.entries import Charge
from ..ledger.ledger import Ledger
from ..ledger.members import count_known, exclude_datasets, knows_members
from ..policy import Policy
from ..rounds.evaluation import SplitTask
from ..surveys import SurveyStore
from ..task import Task, get_layout, get_privacy_unit
from ..tasks.placement import find_torch_task
from .data_survey import open_task


@dataclass(frozen=True, slots=True)
class Comparison:
    """A task's records among those of earlier datasets.

    Attributes:
        num_records: The number of records or people with a key.
        num_known: How many of them each dataset has.
        has_twins: The task declares that different patients have equal rows.
    """

    unit: Coverage
    num_records: int
    num_known: dict[str, int]
    has_twins: bool = False


@dataclass(frozen=True, slots=True)
class CompareRecords(Call[Comparison]):
    """Compare the task's records with the stored members of ``datasets``, in the site's ``ledger`` folder."""

    ledger: Path
    datasets: tuple[str, ...]

    def perform(self, task: Task, control: Control) -> Comparison:
        get_layout(task, None)  # as in training, the model function is the first that may draw a split
        unit = get_privacy_unit(task)
        split = task.fingerprint_split(control.check) if isinstance(task, SplitTask) else ""
        if not isinstance(split, SplitDigest):
            return Comparison(unit, 0, {})
        known = {dataset: count_known(self.ledger, dataset, split) for dataset in self.datasets}
        has_twins = getattr(find_torch_task(task), "equal_rows", None) == "patients"
        return Comparison(unit, len({*split.training, *split.held_out}), known, has_twins)


@dataclass(frozen=True, slots=True)
class NewDataset:
    """A checked request.

    Attributes:
        num_compared: The number of records or people that were compared.
        excluded: The datasets whose records the site goes on refusing under the new budget.
        unchecked: A sentence for each gap in the comparison.
    """

    task: str
    dataset: str
    num_compared: int
    excluded: tuple[str, ...]
    unchecked: tuple[str, ...]


def check_new_dataset(home: SiteHome, ledger: Ledger, task: str, dataset: str) -> NewDataset:
    """Read the task's data, and compare it with every charged dataset.

    Raises:
        ConfigError: The request is invalid, or an earlier budget has paid for some of the records.
    """
    policy, entries, folder = load_policy(home), ledger.chain.entries(), ledger.chain.path.parent.absolute()
    charged = tuple(sorted({entry.use.dataset for entry in entries if isinstance(entry, Charge)}))
    _require_valid(policy, ledger, task, dataset, charged)
    with open_task(home, policy, task) as opened:
        if opened is None:
            raise ConfigError(f"the code of task {task} has changed", hint=f"run 'foedus site approve {task}' first")
        opened = replace(opened, rules=SurveyStore(home).read_rules(policy, task))
        found = call_task(opened, CompareRecords(folder, charged), NO_CONTROL)
    if not found.num_records:
        reason = "The task gives no record keys: they need two readable sets that it can show to be disjoint."
        return NewDataset(task, dataset, 0, charged, (reason,))
    unchecked, excluded, noun = [], charged, "people"
    if found.unit != "person":
        noun = "records"
        unchecked.append("The task names no person, so an earlier patient with a new or edited record is not found.")
        if found.has_twins or policy.tasks[task].equal_rows == "patients":
            excluded = ()
    for name in charged:
        known = f"{found.num_known[name]:,} of the task's {found.num_records:,} {noun}"
        if found.num_known[name] and excluded:
            hint = "remove them from the task's data, and repeat this command"
            raise ConfigError(f"the budget of dataset {name} has already paid for {known}", hint=hint)
        if found.num_known[name]:
            unchecked.append(f"Dataset {name} has {known}, but equal rows are declared to be different patients.")
        uses = [use for use in list_uses(entries, name) if use.purpose != "sum"]
        if not knows_members(folder, name, {use.split for use in uses}):
            unchecked.append(f"The site lacks the keys of some records that dataset {name} has paid for.")
        elif any(use.unit != found.unit for use in uses):
            unchecked.append(f"Dataset {name} was charged in another privacy unit, so its keys may not be comparable.")
    return NewDataset(task, dataset, found.num_records, excluded, tuple(unchecked))


def start_dataset(home: SiteHome, ledger: Ledger, checked: NewDataset) -> Policy:
    """Move the task to the new dataset, and return the policy."""
    exclude_datasets(ledger.chain.path.parent, checked.dataset, checked.excluded, has_keys=checked.num_compared > 0)
    return move_task(home, checked.task, checked.dataset)


def _require_valid(policy: Policy, ledger: Ledger, task: str, dataset: str, charged: tuple[str, ...]) -> None:
    if policy.trains_on_tables(task):
        raise ConfigError("registered tables have no record keys", hint="their budget is data.dataset in policy.toml")
    if task not in policy.tasks:
        raise ConfigError(f"the policy has no task {task!r}", hint=f"its tasks: {', '.join(policy.tasks) or 'none'}")
    current = policy.dataset_of(task)
    if not policy.limits_of(current).limited:
        raise ConfigError(f"task {task} has no privacy budget", hint=f"set datasets.{current}.max_epsilon first")
    taken = {*charged, *policy.datasets, *policy.tasks, *map(policy.dataset_of, policy.tasks)}
    if dataset in {*taken, policy.analytics.dataset, policy.data.dataset}:
        raise ConfigError(f"the name {dataset} is in use", hint="choose another, such as one with the year")
    for held in ledger.list_reservations():
        if any(use.dataset == current for use in held.list_outstanding(ledger.chain.entries())):
            hint = "wait until it has ended, or use 'foedus site studies withdraw'"
            raise ConfigError(f"run {held.run} is still using dataset {current}", hint=hint)
