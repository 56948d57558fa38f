"""Checks of one job against the policy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import time
from typing import Any

from ...core.parameters import to_json
from ...errors import BudgetExhausted, PolicyRefused, SiteVeto
from ...plan import (
    AlgorithmPlan,
    Protection,
    SplitLearning,
)
from ..config import quote_toml
from .algorithms import find_objection
from .schema import ANY_KEY, ANY_SITE, Policy

_TRUST = {  # what a site accepts by listing a mode
    "committee": "any two colluding committee candidates can read its updates",
    "homomorphic": "any key holder who colludes with the server can read its updates",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkRequest:
    """An assignment's details, as input to a policy check.

    Attributes:
        task: the requested task.
        code_sha256: the digest of the task's installed code.
        cohort_size: the number of sites in the round.
        rounds_done: the number of rounds that the site has already trained in this run.
        rounds: the planned number of rounds.
        local_time: the site's wall-clock time.
        trains: False for an evaluation, which does not count towards ``max_rounds``.
        protection: the secure aggregation mode.
        prepares: whether the update will later be securely aggregated with updates from other models.
        parameters: the plan's ``[training.parameters]``.
        masks_metrics: whether an evaluation's metrics leave the site only through secure aggregation.
        split: the plan's ``[split]`` table, if it uses split learning.
        algorithm: the plan's ``[algorithm]`` table, if it has one.
        dp_sgd: whether the plan uses DP-SGD.
        keeps_optimizer_state: the plan's ``training.keep_optimizer_state``.
    """

    task: str
    code_sha256: str
    cohort_size: int
    rounds_done: int
    rounds: int
    local_time: time
    trains: bool = True
    protection: Protection = "none"
    prepares: bool = False
    parameters: Mapping[str, Any] = field(default_factory=dict, hash=False)
    masks_metrics: bool = False
    split: SplitLearning | None = None
    algorithm: AlgorithmPlan | None = None
    dp_sgd: bool = False
    keeps_optimizer_state: bool = False


@dataclass(frozen=True, slots=True)
class PolicyRefusal:
    """A policy violation: ``code`` names an error class, and ``reason`` is one sentence for the operator."""

    code: str
    reason: str

    @property
    def error(self) -> PolicyRefused:
        """The refusal as an exception."""
        return (BudgetExhausted if self.code == BudgetExhausted.__name__ else SiteVeto)(self.reason)


def check(policy: Policy, request: WorkRequest) -> PolicyRefusal | None:
    """Return the first policy violation of a request, or None if it is allowed."""
    if refusal := check_code(policy, request.task, request.code_sha256):
        return refusal
    if refusal := check_parameters(policy, request.task, request.parameters):
        return refusal
    if refusal := check_algorithm(policy, request.task, request.algorithm, dp_sgd=request.dp_sgd):
        return refusal
    if request.keeps_optimizer_state and (refusal := check_kept_optimizer(policy, request.task, dp_sgd=request.dp_sgd)):
        return refusal
    if request.split is not None and (refusal := check_split(policy, request.task, request.split)):
        return refusal
    if not request.trains and not policy.evaluate:
        return _refuse(SiteVeto, "the site's policy does not allow evaluation")
    if refusal := check_hours(policy, request.local_time):
        return refusal
    protection = request.protection if request.trains else None
    if refusal := check_round(policy, request.cohort_size, protection):
        return refusal
    if refusal := check_task_round(policy, request.task, request.cohort_size, protection, prepares=request.prepares):
        return refusal
    if not (request.trains or request.masks_metrics) and (refusal := check_plain_metrics(policy, request.task)):
        return refusal
    if request.trains and policy.max_rounds is not None and request.rounds_done >= policy.max_rounds:
        return _refuse(
            BudgetExhausted,
            f"the site has trained in {request.rounds_done} of the run's {request.rounds} rounds, "
            f"and its policy's max_rounds is {policy.max_rounds}",
        )
    return None


def check_code(policy: Policy, task: str, code_sha256: str) -> PolicyRefusal | None:
    """Check whether a version of a task's code may run. Return None if allowed."""
    allowed = policy.tasks.get(task)
    if allowed is None:
        return _refuse(SiteVeto, f"the site's policy does not allow the task {task}")
    if not allowed.allows(code_sha256):
        return _refuse(
            SiteVeto,
            f"the code of task {task} changed since the site allowed it: its digest is "
            f"{code_sha256[:12]}…, allowed is {allowed.code_sha256[:12]}…; "
            "the site can review it with 'foedus site approve'",
        )
    return None


def check_algorithm(
    policy: Policy, task: str, algorithm: AlgorithmPlan | None, *, dp_sgd: bool
) -> PolicyRefusal | None:
    """Check whether a task may be trained with an algorithm. Return None if allowed."""
    hidden = policy.for_task(task).hides_updates(task if dp_sgd else None)
    objection = find_objection(policy.algorithms, algorithm, dp_sgd=dp_sgd, hides_updates=hidden)
    return None if objection is None else _refuse(SiteVeto, objection)


def check_kept_optimizer(policy: Policy, task: str, *, dp_sgd: bool) -> PolicyRefusal | None:
    """Check whether a task may keep its optimizer state between rounds. Return None if allowed."""
    if policy.secure.optimizer_state or not policy.for_task(task).hides_updates(task if dp_sgd else None):
        return None
    return _refuse(
        SiteVeto,
        "training.keep_optimizer_state needs consent, because the site requires secure aggregation, and a malicious "
        "server could isolate that state; to accept that, the site sets optimizer_state = true under [secure] in its "
        "policy.toml",
    )


def check_split(policy: Policy, task: str, split: SplitLearning) -> PolicyRefusal | None:
    """Check whether a task may send activations, and labels unless the plan is U-shaped. Return None if allowed."""
    needed = "activations" if split.head else "activations-and-labels"
    if task not in policy.tasks or policy.tasks[task].split_learning not in (needed, "activations-and-labels"):
        return _refuse(
            SiteVeto,
            f"split learning sends {needed.replace('-', ' ')}, which can reveal the site's records; to accept that, "
            f'the site sets split_learning = "{needed}" under [tasks.{quote_toml(task)}] in its policy.toml',
        )
    return None


def check_shared_noise(policy: Policy) -> PolicyRefusal | None:
    """Check whether the site may add only a share of DP-SGD's noise. Return None if allowed."""
    if policy.secure.shared_noise:
        return None
    return _refuse(
        SiteVeto,
        "with shared noise, the site's ε depends on secure aggregation and on the other sites; to accept that, the "
        "site sets shared_noise = true under [secure] in its policy.toml",
    )


def check_hours(policy: Policy, local_time: time) -> PolicyRefusal | None:
    """Check whether the site works at this time of day. Return None if allowed."""
    if policy.hours is None or is_within_hours(policy.hours, local_time):
        return None
    return _refuse(SiteVeto, f"it is {local_time:%H:%M} at the site, whose policy allows only the hours {policy.hours}")


def check_parameters(policy: Policy, task: str, parameters: Mapping[str, Any]) -> PolicyRefusal | None:
    """Check a plan's ``[training.parameters]`` against the limits for a task. Return None if allowed."""
    allowed = policy.tasks[task].parameters if task in policy.tasks else None
    if allowed is None:
        return None
    for name, value in parameters.items():
        if name not in allowed:
            return _refuse(
                SiteVeto,
                f"the site's policy does not allow the parameter {name!r} for the task {task}; "
                f"it allows {', '.join(map(repr, allowed)) or 'none'}",
            )
        if not allowed[name].allows(value):
            return _refuse(
                SiteVeto,
                f"the parameter {name!r} is {to_json(value):.80}, but the site's policy for the task {task} "
                f"requires {allowed[name].describe()}",
            )
    return None


def check_round(
    policy: Policy, cohort_size: int, protection: Protection | None, *, prepares: bool = False
) -> PolicyRefusal | None:
    """Check the cohort size and, for training, the secure aggregation mode. Return None if allowed."""
    if cohort_size < policy.smallest_cohort:
        return _refuse(
            SiteVeto, f"the round has {cohort_size} sites, but the site's smallest_cohort is {policy.smallest_cohort}"
        )
    if protection is not None and protection not in policy.protections:
        reason = f"the run's protection is {protection}, but the site's policy allows {', '.join(policy.protections)}"
        if trust := _TRUST.get(protection):
            reason += f'; to accept that {trust}, the site adds "{protection}" to protections in its policy.toml'
        return _refuse(SiteVeto, reason)
    if prepares and not (policy.relaxed or policy.secure.mixed_models):
        return _refuse(
            SiteVeto,
            "asynchronous secure aggregation sums updates that start from different models, "
            "but the site's policy does not allow "
            "secure.mixed_models",
        )
    return None


def check_task_round(
    policy: Policy, task: str, cohort_size: int, protection: Protection | None, *, prepares: bool = False
) -> PolicyRefusal | None:
    """Check a round against the limits of one task; ``protection`` is None for evaluation. Return None if allowed."""
    modes = policy.tasks[task].protections if task in policy.tasks else None
    if protection is not None and modes is not None and protection not in modes:
        allowed = ", ".join(modes) or "no mode"
        return _refuse(
            SiteVeto, f"the run's protection is {protection}, but the site allows {allowed} for the task {task}"
        )
    if policy.trains_on_tables(task) and protection is not None and cohort_size < policy.data.min_sites:
        return _refuse(
            SiteVeto, f"the round has {cohort_size} sites, but the site's tables need {policy.data.min_sites}"
        )
    return check_round(policy.for_task(task), cohort_size, None, prepares=prepares)


def check_plain_metrics(policy: Policy, task: str) -> PolicyRefusal | None:
    """Check whether a task's metrics may be sent unmasked. A crafted model can make them reveal a single record."""
    modes = policy.tasks[task].protections if task in policy.tasks else None
    if modes is None or "none" in modes:
        return None
    return _refuse(
        SiteVeto,
        f'the site requires secure aggregation for the task {task}, so the plan needs evaluation.protection = "masks"',
    )


def check_membership(policy: Policy) -> PolicyRefusal | None:
    """Check whether the site may serve as a committee member. Return None if allowed."""
    if "committee" not in policy.protections:
        return _refuse(SiteVeto, 'the site does not serve on a committee: its protections do not include "committee"')
    if not policy.committee.serve:
        return _refuse(SiteVeto, "the site does not serve on a committee: its policy sets committee.serve = false")
    return None


def check_peer(policy: Policy, site: str, id: bytes | None = None) -> PolicyRefusal | None:
    """Check a peer's certified name and, once known, its signing key ``id``. Return None if allowed."""
    required = policy.peers.get(site, policy.peers.get(ANY_SITE))
    if required is None:
        return _refuse(
            SiteVeto,
            f"the site's policy does not allow exchanging models with {site!r}: "
            f'add {quote_toml(site)} = "{ANY_KEY}" under [peers] in its policy.toml',
        )
    if id is not None and required not in (ANY_KEY, id.hex()):
        return _refuse(SiteVeto, f"{site!r} signs with the key {id.hex()}, but the site's policy expects {required}")
    return None


def is_within_hours(hours: str, moment: time) -> bool:
    """Return whether a local time is within ``hours``, which may span midnight."""
    start, end = (_to_minutes(part) for part in hours.split("-"))
    now = moment.hour * 60 + moment.minute
    return start <= now < end if start < end else now >= start or now < end


def _refuse(kind: type[PolicyRefused], reason: str) -> PolicyRefusal:
    return PolicyRefusal(kind.__name__, reason)


def _to_minutes(text: str) -> int:
    hour, minute = text.split(":")
    return int(hour) * 60 + int(minute)
