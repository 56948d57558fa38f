"""The start of a round: wait for enough sites, sample the cohort and store it before sending any assignment."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection
from contextlib import aclosing

from ...committee.limits import count_replaceable, resolve_quorum
from ...committee.protocol.descriptor import MAX_UPLOADS
from ...errors import ConfigError, SecureSumFailed, TooFewSites
from ...plan import Cohort, Plan, Protection
from ...planning.sampling import SampledCohort, sample_poisson, sample_uniform
from ...privacy.mechanisms.central_dp import count_rest_rounds, sampling_probability
from ..committee.candidates import describe_missing_committee, describe_outdated
from ..federation import Federation
from ..notice_sources.metrics import format_choices
from ..rounds.peers import find_cyclic_holder
from ..rounds.retries import announce_wait, wait_for_sites
from ..rounds.shortfall import describe_silence, format_reasons
from ..rounds.whole_models import choose_start
from ..sessions import FEW_SITES
from ..storage.records import Round, Run, with_protection
from ..storage.retries import load_retry_state
from .asynchronous import cancel_outdated
from .secure import describe_ineligible, filter_eligible, list_roster_sites
from .secure_recovery import RESTART_HINT, Exclusions, find_exclusions, reduce_plan, select_next_mode


async def open_round(fed: Federation, run: Run, previous: Round | None) -> Round:
    """Open the round after ``previous``, or the first round.

    Raises:
        TooFewSites: Too few sites connected within ``cohort.patience_seconds``.
        SecureSumFailed: The previous round was aborted after unmasking, and its model cannot safely be reused.
    """
    number = previous.number + 1 if previous else 1
    protection = select_next_mode(fed, run, previous)
    base = previous.latest if previous else (run.initial_sha256, None, None)
    cancel_outdated(fed, run, number)
    if run.plan.buffer is None or not fed.available(run.plan.task):  # an asynchronous run waits only after a restart
        since = fed.clock.monotonic() if run.plan.gossip is None else fed.started  # gossip runs expect churn
        await _wait_for_reconnects(fed, run, number, previous.available if previous else frozenset(), since)
    return await _open_attempt(fed, run, number, protection, base)


async def reopen_round(fed: Federation, run: Run, failed: Round) -> Round:
    """Retry a failed round from the same model with a newly sampled cohort. Raises like ``open_round``."""
    base = (failed.base_sha256, failed.base_optimizer_sha256, failed.base_aggregator_sha256)
    state = load_retry_state(fed.runs.store, run.id, failed.number)
    awaited = failed.available - {*(state.sites if state else ())}
    await _wait_for_reconnects(fed, run, failed.number, awaited, fed.started)
    return await _open_attempt(fed, run, failed.number, failed.protection, base, failed, state.sites if state else ())


async def _wait_for_reconnects(fed: Federation, run: Run, number: int, expected: frozenset[str], since: float) -> None:
    """Wait for the previous attempt's sites to reconnect, until ``cohort.deadline_seconds`` after ``since``.

    Otherwise the first site to reconnect after a server restart would train alone.
    """

    def find_missing() -> frozenset[str]:
        return (expected & fed.registry.active_sites()) - set(fed.available(run.plan.task))

    def describe() -> str:
        missing = sorted(find_missing())
        more = f" and {len(missing) - FEW_SITES} more" if len(missing) > FEW_SITES else ""
        return f"waiting for {', '.join(missing[:FEW_SITES])}{more} to reconnect" if missing else ""

    await wait_for_sites(fed, run, number, describe, since, lambda: len(find_missing()))


async def _open_attempt(
    fed: Federation,
    run: Run,
    number: int,
    protection: Protection,
    base: tuple[str, str | None, str | None],
    failed: Round | None = None,
    culprits: Collection[str] = (),
) -> Round:
    base_sha256, base_optimizer_sha256, base_aggregator_sha256 = base
    retrying = fed.runs.find(run.id).reason if culprits else ""  # keep showing whom the run waits for
    available, selection = await _sample_cohort(
        fed, with_protection(run, protection), number, base_sha256, failed, culprits
    )
    base_sha256 = await choose_start(fed, run, number, protection, base_sha256, available)
    fed.runs.set_reason(run.id, retrying)
    round = fed.rounds.open(
        run.id,
        number,
        available=available,
        cohort=selection.cohort,
        target=selection.target,
        quorum=selection.quorum,
        protection=protection,
        base_sha256=base_sha256,
        base_optimizer_sha256=base_optimizer_sha256,
        base_aggregator_sha256=base_aggregator_sha256,
    )
    fed.feed.publish("round_opened", run=run.id, round=number, detail=", ".join(selection.cohort))
    return round


async def _sample_cohort(
    fed: Federation, run: Run, number: int, base_sha256: str, failed: Round | None, culprits: Collection[str]
) -> tuple[list[str], SampledCohort]:
    """Wait until enough sites are available, and return them with the sampled cohort.

    If sites are excluded after an abort and the plan's cohort cannot be filled, a reduced cohort is used. The retry of
    a ``failed`` attempt avoids the ``culprits`` that caused it, if enough other sites are available.
    """
    plan, rest = run.plan, count_rest_rounds(run.plan)  # rest: rounds that a site must skip after taking part
    reference = plan.aggregator.reference or find_cyclic_holder(fed, run, number)  # a site that the round needs
    patience = fed.clock.monotonic() + (plan.cohort.patience_seconds or float("inf"))
    announced, attempt = False, failed.attempt + 1 if failed else 1
    while True:
        available, cohorts = fed.available(plan.task, peers=plan.gossip is not None), [plan.cohort]
        if plan.buffer is not None:
            cohorts = [plan.cohort.model_copy(update={"minimum": max(plan.cohort.minimum, plan.fewest_updates)})]
        if plan.protection != "none":
            exclusions = find_exclusions(fed, run, number)
            available = filter_eligible(fed, run, available, exclusions)
            cohorts += _reduce_cohort(fed, run, number, base_sha256, exclusions)
        if plan.protection == "committee" and (number > 1 or failed is not None):
            cohorts += _shrink_cohort(plan, len(available))
        if rest:
            available = sorted(
                set(available) - fed.participations.list_contributors(run.id, range(number - rest, number))
            )
        reliable = [site for site in available if site not in culprits or site == reference]
        replaces = (
            failed is not None and plan.gossip is None and len(reliable) >= max(failed.target, cohorts[0].sites_needed)
        )
        obstacle = describe_missing_committee(fed) if plan.protection == "committee" else ""
        if plan.split is not None and not fed.sessions.has_split_worker(plan.split.worker):
            obstacle = f"waiting for the split worker {plan.split.worker!r} (see 'foedus site join --split-worker')"
        for cohort in () if obstacle else cohorts:
            selection = sample_uniform(
                cohort,
                reliable if replaces else available,
                seed=plan.seed,
                round=number,
                attempt=attempt,
                always=reference,
                most=MAX_UPLOADS if plan.protection == "committee" else None,
            )
            if selection is not None and sampling_probability(plan) < 1:
                selection = sample_poisson(available, sampling_probability(plan), secrets.SystemRandom())
            if selection is not None and plan.protection == "committee":
                target = max(selection.target, plan.cohort.sites_needed)  # including offline sites
                selection = SampledCohort(selection.cohort, target, resolve_quorum(plan, target))
            if selection is not None and plan.buffer is not None:
                selection = SampledCohort((), plan.buffer.size, plan.fewest_updates)  # sites are assigned when idle
            if selection is not None and plan.gossip is not None:
                selection = SampledCohort(selection.cohort, selection.target, plan.fewest_updates)
            if selection is not None:
                return available, selection
        connected = set(fed.available(plan.task))
        among = f" ({reference} among them)" if reference else ""
        text = f"waiting for {cohorts[0].sites_needed} sites{among} with task {plan.task!r}, {len(connected)} connected"
        if len(available) < len(connected):
            text += f" but {len(available)} eligible"
        if plan.protection != "none":
            text += describe_ineligible(fed, exclusions)
            if fed.rosters.latest() is not None and (unlisted := sorted(connected - {*list_roster_sites(fed)})):
                text += f"; not in the roster: {', '.join(unlisted)} (see 'foedus roster sign')"
        if plan.protection == "committee" and (outdated := describe_outdated(fed, connected)):
            text += f"; {outdated}"
        if plan.gossip is not None and (disabled := sorted(connected - {*available})):
            text += f"; gossip is disabled at {', '.join(disabled)} ([peers] in a site's policy.toml)"
        if rest:
            text += f"; central DP excludes sites that took part in the last {rest} rounds"
        if others := fed.sessions.list_other_offers(plan.task):
            who = "1 connected site offers" if len(others) == 1 else f"{len(others)} connected sites offer"
            offered = set[str]().union(*others)
            text += f"; {who} " + (f"only {format_choices(plan.task, offered)}" if offered else "no task")
        offline = {site for site in fed.registry.active_sites() - fed.registry.hosts() if not fed.sessions.get(site)}
        if offline:
            text += f"; missing: {format_reasons(describe_silence(fed, offline))}"
        if obstacle and (plan.split or fed.rosters.latest() is not None):
            text = f"{text}; {obstacle}" if len(available) < cohorts[0].sites_needed else obstacle
        announce_wait(fed, run, number, text)
        if others and len(others) == len(fed.sessions) and not announced:  # probably a misspelt task
            fed.feed.publish("task_not_offered", run=run.id, detail=text)
            announced = True
        num_before, num_missing = len(fed.sessions), min(cohort.sites_needed for cohort in cohorts) - len(connected)
        try:
            async with asyncio.timeout(_remaining(patience, fed)):
                await _wait_for_membership_change(fed)
        except TimeoutError:
            raise TooFewSites(f"round {number}: {text} after {plan.cohort.patience_seconds} s") from None
        await fed.sessions.wait_for_arrivals(num_before, num_missing)
        await fed.sessions.wait_to_scan(len(fed.registry.active_sites()))


def _shrink_cohort(plan: Plan, num_available: int) -> list[Cohort]:
    """Return the settings for a committee round in which defaults replace the offline sites, if that is allowed."""
    needed = plan.cohort.sites_needed
    if not 0 < needed - num_available <= count_replaceable(plan, needed, resolve_quorum(plan, needed)):
        return []
    return [plan.cohort.model_copy(update={"count": None, "minimum": num_available})]


def _reduce_cohort(fed: Federation, run: Run, number: int, base_sha256: str, exclusions: Exclusions) -> list[Cohort]:
    """Return the reduced cohort settings for a round with exclusions, or an empty list if there are none.

    Raises:
        SecureSumFailed: The remaining sites are too few for both the reduced and the original plan.
    """
    if not exclusions.all:
        return []
    asynchronous, why = run.plan.buffer is not None, ""
    try:
        if not asynchronous:  # asynchronous rounds already require only the minimum
            return [reduce_plan(fed, run, base_sha256, exclusions).cohort]
    except ConfigError as error:
        why = f": {error}"
    training = sorted({*list_roster_sites(fed)} - fed.registry.hosts())
    left, needed = filter_eligible(fed, run, training, exclusions), run.plan.cohort.sites_needed
    if exclusions.held_out and len(left) < (run.plan.fewest_updates if asynchronous else needed):
        (aborted, *_) = fed.rounds.list_aborted_before(run.id, number)
        shortage = (
            f"the next round must exclude {len(exclusions.all)} sites, and the remaining {len(left)} are too few{why}"
        )
        raise SecureSumFailed(f"{aborted.reason}; {shortage}; {RESTART_HINT}")
    return []


async def _wait_for_membership_change(fed: Federation) -> None:
    """Wait until a site connects or disconnects, or a roster is published."""
    async with aclosing(fed.feed.watch()) as events:
        async for event in events:
            if event.name in ("site_connected", "site_disconnected", "roster_published", "run_amended"):
                return


def _remaining(until: float, fed: Federation) -> float | None:
    return None if until == float("inf") else max(0.0, until - fed.clock.monotonic())
