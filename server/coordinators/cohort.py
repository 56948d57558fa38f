"""The choice of an attempt's cohort among the connected sites, and the explanation if they are too few."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ...algorithms.private_training.selection import select_private_training
from ...plan import Cohort
from ...planning.byzantine import count_outvoting
from ...planning.sampling import SampledCohort, sample_poisson, sample_uniform
from ...privacy.mechanisms.central_dp import count_rest_rounds, sampling_probability
from ...protos.features import mixes_by_agreement
from ..federation import Federation
from ..monitoring.notice_sources.metrics import format_choices
from ..rounds.membership import describe_revoked, drop_backing_off, list_optional
from ..rounds.peers import find_cyclic_holder
from ..rounds.protection import Attempt, get_protection
from ..rounds.shortfall import describe_attestation_refusals, describe_silence, format_reasons
from ..rounds.site_sizes import fit_size
from ..rounds.site_states import list_required
from ..storage.records import Run
from ..studies.consent import list_missing


@dataclass(frozen=True, slots=True)
class Pool:
    """The sites from which an attempt can sample, and what it needs of them.

    Attributes:
        connected: The connected sites that offer the task and are not left out of the run.
        eligible: Those that the run's coordinator and secure aggregation mode can use.
        available: Those that are not skipping this round, for central DP or after a failure.
        settings: Cohort settings in order of preference. Later ones do without excluded or offline sites.
        most: The largest cohort, if there is a limit.
        reference: A site that the round needs.
        obstacle: What the round lacks other than sites, or "".
        too_few: The reason for each connected site that needs a larger round, and is left out or waited for.
    """

    connected: list[str]
    eligible: list[str]
    available: list[str]
    settings: list[Cohort]
    most: int | None
    reference: str | None
    obstacle: str
    too_few: Mapping[str, str] = field(default_factory=dict)


def find_pool(fed: Federation, run: Run, attempt: Attempt) -> Pool:
    """Return the sites that an attempt could use now.

    Raises:
        SecureSumFailed: Too many sites are excluded after an abort.
    """
    plan, number, removed = run.plan, attempt.number, fed.run_sites.list_removed(run.id)
    connected = [site for site in fed.available(plan.task) if plan.cohort.admits(site) and site not in removed]
    request = get_protection(fed, plan.protection).shape_cohort(run, attempt, fed.available_to(run))
    eligible, obstacle, settings = request.eligible, request.obstacle, [plan.cohort]
    if plan.buffer is not None:
        settings = [plan.cohort.model_copy(update={"minimum": max(plan.cohort.minimum, plan.fewest_updates)})]
    if plan.gossip is not None and not select_private_training(plan).trains(number):
        settings = _raise_minimum(settings, count_outvoting(plan))
    if mixes_by_agreement(plan):  # fewer sites would spend their budgets without mixing
        settings = _raise_minimum(settings, count_outvoting(plan))
    reference = plan.aggregator.reference or find_cyclic_holder(fed, run, number)
    size, too_few = fit_size(fed, run, number, eligible, request.needs, reference)
    eligible = [site for site in eligible if site not in size.left_out]
    settings = _raise_minimum(settings + request.fallbacks, size.minimum)
    available = eligible
    if rest := count_rest_rounds(plan):  # rounds that a site must skip after taking part
        available = sorted(set(eligible) - fed.participations.list_contributors(run.id, range(number - rest, number)))
    if plan.split is not None and not fed.sessions.has_split_worker(plan.split.worker):
        obstacle = f"waiting for the split worker {plan.split.worker!r} (see 'foedus site join --split-worker')"
        obstacle += describe_attestation_refusals(fed, [plan.split.worker])
    remaining = drop_backing_off(fed, run, number, available)
    if (reference is None or reference in remaining) and len(remaining) >= size.minimum:
        available = remaining
    return Pool(connected, eligible, available, settings, request.most, reference, obstacle, too_few)


def _raise_minimum(settings: list[Cohort], minimum: int) -> list[Cohort]:
    """Return the settings with at least this minimum, without the fallbacks that sample fewer sites."""
    first, *fallbacks = settings
    kept = [first, *(cohort for cohort in fallbacks if (cohort.count or minimum) >= minimum)]
    return [cohort.model_copy(update={"minimum": max(cohort.minimum, minimum)}) for cohort in kept]


def sample_cohort(fed: Federation, run: Run, attempt: Attempt, pool: Pool) -> SampledCohort | None:
    """Sample an attempt's cohort, or return None if it cannot open yet.

    A retry avoids the sites that caused the failure, if enough others are available.
    """
    plan, failed, sites = run.plan, attempt.failed, pool.available
    if pool.obstacle:
        return None
    if failed is not None and plan.gossip is None:
        avoided = {*attempt.culprits} - list_required(fed, run) - {pool.reference}
        reliable = [site for site in sites if site not in avoided]
        if len(reliable) >= max(failed.target, pool.settings[0].sites_needed):
            sites = reliable
    for cohort in pool.settings:
        selection = sample_uniform(
            cohort,
            sites,
            seed=plan.seed,
            round=attempt.number,
            attempt=failed.attempt + 1 if failed else 1,
            always=pool.reference,
            most=pool.most,
        )
        if selection is None:
            continue
        if plan.buffer is not None:
            size = plan.buffer.size
            if select_private_training(plan).measures(attempt.number):
                size = max(size, selection.target)
            return SampledCohort((), size, plan.fewest_updates)  # sites are assigned when idle
        if plan.gossip is not None:
            return replace(selection, quorum=plan.fewest_updates)
        if sampling_probability(plan) < 1:
            return sample_poisson(pool.available, sampling_probability(plan), secrets.SystemRandom())
        num_expected = len(selection.cohort) - len(list_optional(fed, run, selection.cohort))
        required = min(selection.target, max(cohort.sites_needed, num_expected))  # the default quorum
        return get_protection(fed, plan.protection).fit_quorum(plan, cohort, selection, required)
    return None


def explain_ineligible(fed: Federation, run: Run, attempt: Attempt, pool: Pool) -> Mapping[str, str]:
    """Return why each connected site that is not eligible cannot take part."""
    absent = {*pool.connected} - {*pool.eligible}
    known = {**pool.too_few, **list_missing(fed, run.id, absent)} if absent else {}
    ineligible = sorted(absent - known.keys())
    if not ineligible or run.plan.gossip is not None:
        return dict.fromkeys(ineligible, "gossip is disabled in its policy.toml") | known
    return {**get_protection(fed, run.plan.protection).explain_ineligible(run, attempt.number, ineligible), **known}


def describe_shortage(fed: Federation, run: Run, attempt: Attempt, pool: Pool) -> str:
    """Explain why an attempt cannot open."""
    plan, connected, needed = run.plan, set(pool.connected), pool.settings[0].sites_needed
    among = f" ({pool.reference} among them)" if pool.reference else ""
    text = f"waiting for {needed} sites{among} with task {plan.task!r}, {len(connected)} connected"
    if len(pool.available) < len(connected):
        text += f" but {len(pool.available)} eligible"
    if pool.too_few:
        text += f"; {format_reasons(pool.too_few)}"
    if unapproved := list_missing(fed, run.id, connected):
        text += f"; not approved by {format_reasons(unapproved)}"
    for clause in get_protection(fed, plan.protection).describe_shortage(
        run, attempt.number, connected - {*unapproved}
    ):
        text += f"; {clause}"
    if plan.gossip is not None and (disabled := sorted(connected - {*pool.eligible, *pool.too_few, *unapproved})):
        text += f"; gossip is disabled at {', '.join(disabled)} ([peers] in a site's policy.toml)"
    if rest := count_rest_rounds(plan):
        text += f"; central DP excludes sites that took part in the last {rest} rounds"
    if others := fed.sessions.list_other_offers(plan.task):
        who = "1 connected site offers" if len(others) == 1 else f"{len(others)} connected sites offer"
        offered = set[str]().union(*others)
        text += f"; {who} " + (f"only {format_choices(plan.task, offered)}" if offered else "no task")
    if left_out := {*fed.available(plan.task)} - connected:
        text += f"; connected: {format_reasons(dict.fromkeys(left_out, 'not a site of this run'))}"
    training = set(plan.cohort.sites) or fed.registry.active_sites() - fed.registry.hosts()
    training -= {*plan.cohort.exclude} | fed.run_sites.list_removed(run.id)
    if offline := {site for site in training if not fed.sessions.get(site)}:
        text += f"; missing: {format_reasons(describe_silence(fed, offline))}"
    text += describe_revoked(fed, run)
    if pool.obstacle and (plan.split or fed.rosters.latest() is not None):
        return f"{text}; {pool.obstacle}" if len(pool.available) < needed else pool.obstacle
    return text
