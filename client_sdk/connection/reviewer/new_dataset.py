"""Give a dataset's tasks a new privacy budget, after checking that no other budget has paid for their records."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from ....errors import ConfigError, FoedusError
from ...policy import Policy
from ...policy.code_approval import load_policy
from ...policy.consent import move_tasks
from ...policy.ledger.entries import Charge, Use
from ...policy.ledger.ledger import Ledger
from ...policy.ledger.new_budgets import Comparison, NewBudget, NewBudgets
from ...policy.ledger.paid_records import Records, list_paid
from ...storage.home import SiteHome
from ...studies.decisions import find_user
from .data_survey import open_task, read_keys


@dataclass(frozen=True, slots=True)
class NewDataset:
    """A checked request.

    Attributes:
        num_compared: The number of the task's records or people that were compared.
        excluded: The datasets whose records the site goes on refusing under the new budget.
        unchecked: A sentence for each gap in the comparison.
        moved: The tasks that get the dataset.
        compared: By dataset and task, the ``Comparison`` that was made. A moved task may have none.
    """

    task: str
    dataset: str
    num_compared: int
    excluded: tuple[str, ...]
    unchecked: tuple[str, ...]
    moved: tuple[str, ...]
    compared: dict[str, dict[str, int]]

    def describe(self) -> Iterator[str]:
        """Say what has become of the other tasks."""
        for task in self.moved[1:]:
            yield f"{task} has moved with it"
            if task not in self.compared[self.dataset]:
                yield f"{task} could not be compared: run 'foedus ledger new-dataset {task} {self.dataset}' too"
        for dataset in self.compared.keys() - {self.dataset}:
            yield from (
                f"{task} reads earlier patients, and keeps dataset {dataset}" for task in self.compared[dataset]
            )


def check_new_dataset(home: SiteHome, ledger: Ledger, task: str, dataset: str) -> NewDataset:
    """Compare the data of the tasks that share a dataset with the records that other budgets have paid for.

    Raises:
        ConfigError: The request is invalid, or another budget has paid for some of the records.
    """
    policy, entries, budgets = load_policy(home), ledger.chain.entries(), NewBudgets(ledger.chain.path.parent)
    uses = [entry.use for entry in entries if isinstance(entry, Charge) and entry.use.purpose != "sum"]
    _require_valid(policy, ledger, task, dataset)
    current, is_exclusive = policy.dataset_of(task), dataset not in policy.datasets or budgets.is_exclusive(dataset)

    def excludes(other: str) -> bool:
        return other != dataset and (is_exclusive or budgets.is_exclusive(other))

    paid = [one for one in list_paid(budgets.folder, entries) if excludes(one.dataset)]
    uses = [use for use in uses if excludes(use.dataset)]
    records = _read_task(home, policy, task)
    if records is not None:
        _require_unpaid(records, paid)
    moved, compared = [task], {dataset: {task: int(Comparison.of(records))}}
    unchecked = [*_list_gaps(task, records, paid, uses)]
    for other in _list_sharing(policy, task) if dataset != current else ():
        own: Records | None = None
        with suppress(FoedusError):  # it moves, and cannot be charged until it has been compared
            own = _read_task(home, policy, other)
        stays = own is not None and any(map(own.overlaps, paid))
        moved += [other] * (not stays)
        if own is None:
            continue
        if stays and records is not None and own.overlaps(records):
            hint = f"remove the earlier patients from the data of {other}, and repeat this command"
            raise ConfigError(f"task {other} reads both earlier patients and the new ones of {task}", hint=hint)
        compared.setdefault(current if stays else dataset, {})[other] = int(Comparison.of(own))
        unchecked += _list_gaps(other, own, paid, uses)
    if dataset != current and _has_tables(policy, current):
        unchecked.append(f"Tables and queries keep dataset {current}, and must not hold the new patients.")
    excluded, num_compared = tuple(sorted({use.dataset for use in uses})), len(records.keys) if records else 0
    return NewDataset(task, dataset, num_compared, excluded, tuple(dict.fromkeys(unchecked)), tuple(moved), compared)


def start_dataset(home: SiteHome, ledger: Ledger, checked: NewDataset) -> Policy:
    """Record the request with its gaps, move the tasks, and return the policy."""
    budget = NewBudget(
        dataset=checked.dataset,
        is_new=checked.dataset not in load_policy(home).datasets,
        compared=checked.compared,
        unchecked=checked.unchecked,
        user=find_user(),
        unix_seconds=ledger.clock.now(),
    )
    with ledger.chain.held():
        NewBudgets(ledger.chain.path.parent).append(budget)
    return move_tasks(home, checked.moved, checked.dataset)


def _read_task(home: SiteHome, policy: Policy, task: str) -> Records | None:
    with open_task(home, policy, task) as opened:
        if opened is None:
            raise ConfigError(f"the code of task {task} has changed", hint=f"run 'foedus site approve {task}' first")
        return read_keys(home, policy, opened)


def _list_sharing(policy: Policy, task: str) -> list[str]:
    sharing = (name for name in policy.tasks if policy.dataset_of(name) == policy.dataset_of(task))
    return [name for name in sharing if name != task and not policy.trains_on_tables(name)]


def _has_tables(policy: Policy, dataset: str) -> bool:
    return policy.analytics.dataset == dataset or (bool(policy.data.tables) and policy.data.dataset == dataset)


def _require_unpaid(records: Records, paid: Sequence[Records]) -> None:
    for name in (one.dataset for one in paid if records.overlaps(one)):
        num_known = records.count_known(one for one in paid if one.dataset == name)
        known = f"{num_known:,} of the task's {len(records.keys):,} {'people' if records.names_people else 'records'}"
        hint = "remove them from the task's data, and repeat this command"
        if records.has_twins:
            known += ", which is more than chance explains among different patients"
            hint += "; if they are all new, name the task's person"
        raise ConfigError(f"the budget of dataset {name} has already paid for {known}", hint=hint)


def _list_gaps(task: str, records: Records | None, paid: Sequence[Records], uses: Sequence[Use]) -> Iterator[str]:
    if records is None:
        yield f"Task {task} gives no record keys: they need two readable sets that it can show to be disjoint."
        return
    if not records.names_people:
        yield f"Task {task} names no person, so an earlier patient with a new or edited record is not found."
    known = {(one.dataset, one.federation, one.run, split) for one in paid for split in one.splits}
    for name in sorted({use.dataset for use in uses}):
        earlier = [one for one in paid if one.dataset == name]
        if records.has_twins and (count := records.count_known(earlier)):
            yield f"Dataset {name} has {count:,} rows of task {task}, which may be those of different patients."
        if any((name, use.federation, use.run, use.split) not in known for use in uses if use.dataset == name):
            yield f"The site lacks the keys of some records that dataset {name} has paid for."
        elif any(one.names_people != records.names_people for one in earlier):
            yield f"Dataset {name} was charged in another privacy unit, so its keys may not be comparable."


def _require_valid(policy: Policy, ledger: Ledger, task: str, dataset: str) -> None:
    if policy.trains_on_tables(task):
        raise ConfigError("registered tables have no record keys", hint="their budget is data.dataset in policy.toml")
    if task not in policy.tasks:
        raise ConfigError(f"the policy has no task {task!r}", hint=f"its tasks: {', '.join(policy.tasks) or 'none'}")
    current, entries, budgets = policy.dataset_of(task), ledger.chain.entries(), NewBudgets(ledger.chain.path.parent)
    if not policy.limits_of(current).limited:
        raise ConfigError(f"task {task} has no privacy budget", hint=f"set datasets.{current}.max_epsilon first")
    if dataset == current and (budgets.is_exclusive(dataset) or budgets.find_needed(dataset, task) != Comparison.NONE):
        return  # the task is only compared again
    taken = {entry.use.dataset for entry in entries if isinstance(entry, Charge)}
    taken |= {*policy.datasets, *policy.tasks, *map(policy.dataset_of, policy.tasks)}
    can_join = budgets.is_exclusive(dataset) and policy.limits_of(dataset).limited
    if dataset in {*taken, policy.analytics.dataset, policy.data.dataset} and not can_join:
        raise ConfigError(f"the name {dataset} is in use", hint="choose another, such as one with the year")
    for held in ledger.list_reservations():
        if any(use.dataset == current for use in held.list_outstanding(entries)):
            hint = "wait until it has ended, or use 'foedus site studies withdraw'"
            raise ConfigError(f"run {held.run} is still using dataset {current}", hint=hint)
