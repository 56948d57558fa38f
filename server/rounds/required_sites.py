"""The sites without which a run does not go on, because the others would spend their privacy budgets meanwhile."""

from __future__ import annotations

from collections.abc import Collection

from ...errors import TaskFailed
from ...plan import DEFAULT_RETRY_SECONDS, Cohort, Plan
from ...planning.byzantine import count_outvoting
from ...planning.outline import count_sites_needed
from ...protos.features import mixes_by_agreement
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..storage.records import Participation, RoundState, Run, Verdict
from ..storage.run_sites import SiteStatus
from ..studies.review import list_reviews
from ..studies.verdict import refuses
from .membership import is_starting, list_sites
from .protection import get_protection
from .shortfall import Shortfall, diagnose

_TIME_LIMITS = ("reconnect_seconds", "patience_seconds", "round_seconds", "straggler_factor")


def limits_waiting(plan: Plan) -> bool:
    """Return whether a plan says how long to wait. A deadline that was raised for a large model does not."""
    default = Cohort()
    if any(getattr(plan.cohort, key) != getattr(default, key) for key in _TIME_LIMITS):
        return True
    if plan.cohort.deadline_seconds < default.deadline_seconds:
        return True
    return plan.limits_attempts or plan.retry_seconds < DEFAULT_RETRY_SECONDS


def list_required(fed: Federation, run: Run, phase: Phase = Phase.TRAIN) -> set[str]:
    """Return the sites whose administrators have approved a run that has begun to spend budgets."""
    if not run.waits_for_all or limits_waiting(run.plan) or is_starting(fed, run):
        return set()
    is_asynchronous = run.plan.buffer is not None
    if is_asynchronous and phase is not Phase.EVALUATE:
        return set()
    readiness = fed.studies.list_readiness(run.id)
    if "ready" not in readiness.values():
        return set()
    decisions, required = fed.studies.list_decisions(run.id), set()
    for site, record in list_sites(fed, run).items():
        if not readiness.get(site) or record.status is not SiteStatus.MEMBER:
            continue
        if record.offline and not is_asynchronous:  # an operator has replaced it, or it is not eligible
            continue
        if decisions[site].state == "approved":
            required.add(site)
        elif decisions[site].state == "waiting":
            required |= {site} - list_replaced_suspects(fed, run)
    return required - fed.registry.barred_sites().keys()


def list_replaced_suspects(fed: Federation, run: Run) -> set[str]:
    """Return the former committee members that may have failed a job. They must not veto their replacement."""
    committee = fed.rosters.latest_committee()
    if committee is None or run.plan.protection != "committee":
        return set()
    return set[str]().union(*fed.committee.list_suspects(run.id)) - {*committee.names}


def find_awaited(fed: Federation, run: Run, work: Work, silent: Collection[str]) -> Shortfall | None:
    """Return the required sites that are ``silent`` or cannot do the work for now, or None if there are none."""
    required = list_required(fed, run, work.phase)
    if not required:
        return None
    parts = fed.participations.in_phase(run.id, work.round, work.phase)
    refused = [part for part in parts if part.site in required and _may_retry(part, work.phase)]
    awaited = diagnose(fed, refused, required & {*silent}, spare=0).temporary
    if not awaited:
        return None
    return Shortfall(awaited, {}, recoverable=True)


def _may_retry(part: Participation, phase: Phase) -> bool:
    if part.verdict is not Verdict.REFUSED:
        return False
    has_crashed = part.code == TaskFailed.__name__ and not part.objections
    return phase.trains or not has_crashed  # a crashed evaluation has used up its share of the budget


def describe_removal(fed: Federation, run: Run, absent: Collection[str], sites: Collection[str]) -> str:
    """Return a sentence with the command that goes on without the ``absent`` ones of a run's sites."""
    last = fed.rounds.last(run.id)
    if last is not None and last.state is RoundState.COMMITTED and last.number >= run.plan.rounds:
        # The rule may need these sites, but it has nothing left to aggregate.
        return f"To finish with the other sites, use 'foedus run amend {run.id} --reconnect-seconds 0'"
    reviews = list_reviews(fed, run.id)
    remaining = {*sites} - {*absent} - {site for site, review in reviews.items() if refuses(review)}
    needed = max([count_sites_needed(run.plan), *(reviews[site].sites_needed for site in remaining & reviews.keys())])
    if mixes_by_agreement(run.plan):
        needed = max(needed, count_outvoting(run.plan))
    if len(remaining) < needed:
        return f"Only {len(remaining)} of the {needed} sites that the run needs can take part now"
    options = " ".join(f"--remove-site {site}" for site in sorted(absent))
    return f"To go on with the other sites, use 'foedus run amend {run.id} {options}'"


def describe_required(fed: Federation, run: Run, absent: Collection[str]) -> str:
    """Return why a run waits for these required sites, and how to go on without them."""
    last = fed.rounds.last(run.id)
    command = ""
    if last is not None and (last.number < run.plan.rounds or last.state is not RoundState.COMMITTED):
        command = get_protection(fed, run.plan.protection).describe_replacement(run)
    command = command or describe_removal(fed, run, absent, list_sites(fed, run))
    return f"The run waits up to {run.plan.retry_seconds / 86400:g} days, because budgets do not renew. {command}"
