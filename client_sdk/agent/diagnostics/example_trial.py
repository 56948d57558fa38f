"""The search for faults in a task's real records, which rule a run out before its first charge.

It runs in a simulation, and when an administrator approves code or a study. A server must not even see its duration.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any, Self

from ....core.parameters import use_parameters, watch_parameters
from ....errors import ConfigError
from ....plan import DEFAULT_MIN_SITES, Plan
from ....planning.resolver import resolve
from ...config.data_rules import InvalidRecords
from ...data.cache import use_data_scope
from ...data.held_out.overlap import SplitHistory, check_overlap
from ...data.people.copies import choose_row_rule
from ...storage.home import SiteHome
from ...task import Task, get_privacy_unit
from ...tasks.column_check import describe_padding
from ...tasks.placement import find_torch_task
from ...trainer.call import Call, Control
from ...trainer.local_trial import try_plan
from ..connection.reviewer.data_survey import try_again
from ..policy.code_approval import load_policy
from ..studies.overview import Study
from ..studies.review_notes import read_notes
from ..studies.surveys import Scope, list_scopes


@dataclass(frozen=True, slots=True)
class FindFaults(Call[dict[Scope, str]]):
    """Return a fault and its fix for each of the ``scopes`` that has one.

    Attributes:
        compares_batches: Whether to run the checks that depend more on the task's code than on its records.
        has_statistics: Whether the run starts from a model whose BatchNorm layers are trained.
        tries_defaults: Whether an objection of the local trial to the default plan is a fault.
        plan_json: The run's resolved plan, if there is one.
    """

    scopes: tuple[Scope, ...] = ("evaluation", "training", "dp-sgd")
    parameters: dict[str, Any] = field(default_factory=dict)
    compares_batches: bool = True
    has_statistics: bool = False
    tries_defaults: bool = False
    plan_json: str = ""

    @classmethod
    def for_plan(cls, plan: Plan, split: str = "check", *, has_statistics: bool = False) -> Self:
        """Return the search that a plan needs on a dataset with this ``split``."""
        scopes, parameters = list_scopes(plan, split), plan.training.parameters
        return cls(scopes, parameters, has_statistics=has_statistics, plan_json=plan.model_dump_json())

    def perform(self, task: Task, control: Control) -> dict[Scope, str]:
        searches = {
            "parameters": self._describe_misspelling,
            "evaluation": _describe_overlap,
            "training": _describe_records,
            "dp-sgd": self._describe_training,
        }
        faults = {}
        with use_parameters(self.parameters):
            for scope in self.scopes:
                control.check()
                with suppress(Exception):  # the review or the first job reports a crash before any charge
                    try:
                        faults[scope] = searches[scope](task, control)
                    except InvalidRecords as error:
                        return {"training": str(error)}
        return {scope: fault for scope, fault in faults.items() if fault}

    def _describe_misspelling(self, task: Task, _control: Control) -> str:
        """Name a parameter that the task does not read, if it looks for a similar one in vain."""
        if not self.parameters:
            return ""
        with watch_parameters() as requested, use_data_scope(None), suppress(Exception):  # a trial may not suit it
            if (torch_task := find_torch_task(task)) is not None:
                held_out, module = torch_task.test_data(), torch_task.fresh().eval()
                torch_task.run_on_zeros(module)
                if self.parameters.keys() - requested and torch_task.train_function is None:
                    from ...tasks.metrics_trial import try_metrics  # lazy: it imports torch

                    try_metrics(torch_task, module, held_out)
            elif (look_up := getattr(task, "look_up_parameters", None)) is not None:
                look_up()
        missing = {name.casefold(): name for name in requested - self.parameters.keys()}
        for name in sorted(self.parameters.keys() - requested):
            for meant in get_close_matches(name.casefold(), missing, 1, 0.75):
                found = f"The plan's parameter {name!r} seems misspelt, because the task uses its default for"
                return f"{found} {missing[meant]!r}. Correct the name in training.parameters, or state both."
        return ""

    def _describe_training(self, task: Task, control: Control) -> str:
        torch_task = find_torch_task(task)
        if torch_task is None or torch_task.train_function is not None:
            return ""
        from ...trainer.example_scan import describe_training_fault  # imports torch
        from ...trainer.hidden_tails import describe_hidden_tails

        fault = describe_training_fault(
            torch_task, compares_batches=self.compares_batches, has_statistics=self.has_statistics
        )
        if self.plan_json and not fault:
            return describe_hidden_tails(torch_task, Plan.model_validate_json(self.plan_json))
        if fault or not self.tries_defaults:
            return fault
        defaults = Plan.model_validate({"name": "defaults", "task": task.name})
        plan = resolve(defaults, DEFAULT_MIN_SITES, task.initial(0).layout).plan
        result = try_plan(task, plan, DEFAULT_MIN_SITES, control=control)
        objection = f"The local trial objects to the default plan. {result.text}"
        return objection if result.objects else describe_hidden_tails(torch_task, plan)


def _describe_records(task: Task, _control: Control) -> str:
    if (torch_task := find_torch_task(task)) is not None:
        torch_task.layout()  # first, because the model function may draw a split and cache it
        torch_task.train_data()  # it may raise InvalidRecords
    return describe_padding(task)


def _describe_overlap(task: Task, control: Control) -> str:
    if (torch_task := find_torch_task(task)) is not None:
        torch_task.layout()  # first, because the model function may draw a split and cache it
    has_copies = torch_task is not None and choose_row_rule(torch_task.equal_rows) in ("copies", "assumed")
    if not check_overlap(torch_task or task, SplitHistory(), control.check, has_copies=has_copies):
        return ""
    found, key = "records are also in the training set", ""
    if get_privacy_unit(task) == "person":
        found, key = "people also have training examples", " and the person's ID as its key"
    return (
        f"Some held-out {found}, so the metrics would be too optimistic. Split the data with foedus.split_records"
        f"{key}, before any oversampling or augmentation."
    )


def refuse_faults(task: str, site: str, faults: dict[Scope, str]) -> ConfigError:
    """Return the error for the result of ``FindFaults``."""
    hint = 'if the sets overlap on purpose, a site declares split = "shared" for its dataset in policy.toml'
    message = f"task {task!r} cannot start this run at {site}. {' '.join(faults.values())}"
    return ConfigError(message, hint=hint if "evaluation" in faults else "")


def require_sound_records(home: SiteHome, study: Study) -> None:
    """Raise ConfigError if a run that is about to be approved has a fault. One that has spent budget may go on."""
    plan = study.basis.terms.plan
    if plan is None or (study.spent_epsilon and not study.has_new_code):
        return
    policy = load_policy(home, keep_copies=False)
    split, notes = policy.limits_of(policy.dataset_of(plan.task)).split, read_notes(home, study.runs[-1])
    search = FindFaults.for_plan(plan, split, has_statistics=notes.has_statistics)
    if search.scopes and (faults := try_again(home, plan.task, search)):
        raise refuse_faults(plan.task, "this site", faults)
