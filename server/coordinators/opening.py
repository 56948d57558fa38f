"""The start of a round: wait for the run's sites, sample the cohort and store it before sending any assignment."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

from ...core.notice import Notice
from ...core.site_names import MAX_NAMED
from ...errors import ConfigError, RoundFailed, TooFewSites
from ...planning.check.duration import describe_run_cost
from ...planning.outline import outline_round
from ...planning.sampling import SampledCohort
from ...protos.objections import AWAITS_APPROVAL
from ..federation import Federation
from ..notices import record_notice
from ..rounds.attendance import choose_reconnect_seconds, expects_all
from ..rounds.compression.choices import adapt_uploads
from ..rounds.layers import awaits_choice, enforce_noise_limit, settle_layers
from ..rounds.membership import is_starting, list_sites, record_opening
from ..rounds.protection import Attempt, get_protection
from ..rounds.required_sites import list_replaced_suspects
from ..rounds.retries import announce_wait
from ..rounds.reviews import ReviewWait, confirm_start
from ..rounds.shortfall import describe_attestation_refusals, format_reasons
from ..rounds.structure import settle_structure
from ..sessions import FEW_SITES
from ..storage.records import Round, Run
from ..storage.retries import load_retry_state
from ..storage.run_sites import SiteStatus
from ..studies.code import record_opening_code
from ..studies.consent import EVENTS as DECISION_EVENTS
from ..studies.consent import list_pending, list_unapproved
from ..studies.reservations import restore_run
from ..studies.review import REVIEWED, list_reviews
from ..studies.verdict import format_objections
from .asynchronous import cancel_outdated
from .cohort import Pool, describe_shortage, explain_ineligible, find_pool, sample_cohort

_SITE_EVENTS = (
    "site_connected",
    "site_disconnected",
    "site_revoked",
    "site_suspended",
    "site_version_refused",
    "attestation_refused",
    "roster_published",
)
_SHARED_EVENTS = (*_SITE_EVENTS, REVIEWED, "run_amended", "run_stopped", "run_failed")  # runs compete for budgets
_RUN_EVENTS = ("retry_requested", "site_queued", "site_left_queue", *DECISION_EVENTS)


async def open_round(fed: Federation, run: Run, previous: Round | None) -> Round:
    """Open the round after ``previous``, or the first round.

    Raises:
        TooFewSites: Too few sites connected within ``cohort.patience_seconds``.
        SecureSumFailed: The previous round was aborted after unmasking, and its model cannot safely be reused.
    """
    if previous is None and awaits_choice(fed, run):
        pool, _ = await _wait_for_cohort(fed, run.id, Attempt(1, run.initial_sha256))
        await settle_layers(fed, fed.runs.find(run.id), pool.eligible)
        run = fed.runs.find(run.id)
    number = previous.number + 1 if previous else 1
    if previous is not None:
        get_protection(fed, previous.protection).require_next_round(run, previous)
    base = previous.latest if previous else (run.initial_sha256, None, None)
    if previous and run.plan.training.measured_columns and fed.layout(base[0]).needs_scale:
        raise RoundFailed("round 1 was lost, and no other round measures the columns: submit a new run")
    cancel_outdated(fed, run, number)
    return await _open_attempt(fed, run, Attempt(number, base[0]), base[1:])


async def reopen_round(fed: Federation, run: Run, failed: Round) -> Round:
    """Retry a failed round from the same model with a newly sampled cohort. Raises like ``open_round``."""
    state = load_retry_state(fed.runs.store, run.id, failed.number)
    attempt = Attempt(failed.number, failed.base_sha256, failed, state.sites if state else ())
    states = (failed.base_optimizer_sha256, failed.base_aggregator_sha256)
    return await _open_attempt(fed, run, attempt, states)


async def _open_attempt(fed: Federation, run: Run, attempt: Attempt, states: tuple[str | None, str | None]) -> Round:
    """Wait for the sites and store the attempt. ``states`` has the digests of the optimizer's and the rule's state."""
    retrying = fed.runs.find(run.id).reason if attempt.culprits else ""  # keep showing whom the run waits for
    pool, selection = await _wait_for_cohort(fed, run.id, attempt)
    if attempt.number == 1 and attempt.failed is None:
        enforce_noise_limit(fed, fed.runs.find(run.id), pool.eligible)
    settle_structure(fed, fed.runs.find(run.id), pool.eligible)
    run = fed.runs.find(run.id)
    if is_starting(fed, run):
        announce_estimate(fed, run, pool.eligible)
    ineligible = explain_ineligible(fed, run, attempt, pool)
    record_opening_code(fed, run, attempt.number, pool.eligible)
    record_opening(fed, run, attempt.number, pool.eligible, ineligible)
    fed.runs.set_reason(run.id, retrying)
    adapt_uploads(fed, run, attempt.number, attempt.base_sha256, pool.available)
    round = fed.rounds.open(
        run.id,
        attempt.number,
        available=pool.available,
        cohort=selection.cohort,
        target=selection.target,
        quorum=selection.quorum,
        protection=run.plan.protection,
        base_sha256=attempt.base_sha256,
        base_optimizer_sha256=states[0],
        base_aggregator_sha256=states[1],
        trains=run.plan.trains,
    )
    fed.feed.publish("round_opened", run=run.id, round=attempt.number, detail=", ".join(selection.cohort))
    return round


async def _wait_for_cohort(fed: Federation, run_id: str, attempt: Attempt) -> tuple[Pool, SampledCohort]:
    """Wait until the attempt has enough sites and the others have had time to reconnect, and sample its cohort.

    The plan and the sites are read again after every change, since an operator may amend them.
    """
    began = fed.clock.monotonic()
    brief_since = _find_brief_start(fed, fed.runs.find(run_id), attempt, began)
    wait: _ReconnectWait | None = None
    announced = skips = False
    reviews = ReviewWait()
    while True:
        run, now = fed.runs.find(run_id), fed.clock.monotonic()
        if is_starting(fed, run):
            restore_run(fed, run_id)
        if text := describe_awaited_approvals(fed, run):
            announce_wait(fed, run, attempt.number, text)
            await _wait_for_change(fed, run_id, float("inf"), 0)
            began, wait = fed.clock.monotonic(), None  # people take their time, which counts against no limit
            continue
        if (review := reviews.find(fed, run)) is not None:
            text, seconds = review
            if text:
                announce_wait(fed, run, attempt.number, text)
            with fed.collector.time_wait(run_id, reviews.blocked.awaited):
                if await _wait_skippably(fed, run_id, seconds, 0):
                    reviews.blocked.retry_at = now
            began += fed.clock.monotonic() - now
            continue
        pool, cohort = find_pool(fed, run, attempt), run.plan.cohort
        selection = sample_cohort(fed, run, attempt, pool)
        if selection is not None:
            # After a long outage, the first site to return must still give the others their time.
            wait = wait or _ReconnectWait(attempt, brief_since, now)
            awaited, until = wait.find_awaited(fed, run)
            if not awaited or now >= until or skips:
                confirm_start(fed, run, pool.connected)
                return pool, selection
            announce_wait(fed, run, attempt.number, _describe_awaited(fed, run, awaited, until - wait.since))
            skips = await _wait_skippably(fed, run_id, until - now, len(awaited))
            continue
        wait, text = None, describe_shortage(fed, run, attempt, pool)
        until = began + (cohort.patience_seconds or float("inf"))
        announce_wait(fed, run, attempt.number, text)
        if not announced and 0 < len(fed.sessions) == len(fed.sessions.list_lacking(run.plan.task)):
            fed.feed.publish("task_not_offered", run=run_id, detail=text)  # probably a misspelt task
            announced = True
        if now >= until:
            raise TooFewSites(f"round {attempt.number}: {text} after {cohort.patience_seconds} s")
        num_missing = min(each.sites_needed for each in pool.settings) - len(pool.connected)
        await _wait_for_change(fed, run_id, until - now, num_missing)


def _find_brief_start(fed: Federation, run: Run, attempt: Attempt, now: float) -> float:
    """Return the time from which even a plan that tolerates missing sites waits one deadline for them.

    Otherwise the first site to reconnect after a server restart would train alone.
    """
    plan = run.plan
    if attempt.failed is not None or plan.gossip is not None:
        return fed.started
    if plan.buffer is None:
        return now if plan.cohort.reconnect_seconds is None else fed.started
    if not fed.available_to(run):
        return now
    previous = fed.rounds.find(run.id, attempt.number - 1)
    server_started = fed.clock.now() - (now - fed.started)
    if previous is not None and previous.started < server_started:
        return fed.started
    return float("-inf")


@dataclass(slots=True)
class _ReconnectWait:
    """The wait for offline sites, from the time ``since`` at which an attempt could open without them.

    Attributes:
        brief_since: See ``_find_brief_start``.
        most_offline: The most sites that were offline at once. A wait that they caused lasts until all are back.
    """

    attempt: Attempt
    brief_since: float
    since: float
    most_offline: int = 0

    def find_awaited(self, fed: Federation, run: Run) -> tuple[set[str], float]:
        """Return the sites to wait for, and the time at which the attempt opens without them."""
        records = list_sites(fed, run)
        offline = records.keys() - {*fed.available(run.plan.task)}
        if not offline:
            return set(), self.since
        given_up = {site for site, record in records.items() if record.offline or record.status is SiteStatus.OPTIONAL}
        awaited, starting = offline - given_up - fed.registry.barred_sites().keys(), is_starting(fed, run)
        self.most_offline = max(self.most_offline, len(offline))
        until = self.since + choose_reconnect_seconds(
            run.plan, starting=starting, num_offline=self.most_offline, num_sites=len(records)
        )
        if not starting and awaited - {*self.attempt.culprits}:
            until = max(until, self.brief_since + run.plan.cohort.deadline_seconds)
        return awaited, until


def _describe_awaited(fed: Federation, run: Run, awaited: Collection[str], seconds: float) -> str:
    more = f" and {len(awaited) - FEW_SITES} more" if len(awaited) > FEW_SITES else ""
    names = ", ".join(sorted(awaited)[:FEW_SITES])
    return (
        f"waiting for {names}{more} to reconnect, for up to {round(seconds)} s; "
        f"'foedus run resume {run.id}' goes on without waiting{describe_attestation_refusals(fed, awaited)}"
    )


async def _wait_skippably(fed: Federation, run_id: str, seconds: float, num_missing: int) -> bool:
    """Wait like ``_wait_for_change``, and return whether an operator has ended the wait with ``foedus run resume``."""
    fed.backing_off.add(run_id)
    try:
        return await _wait_for_change(fed, run_id, seconds, num_missing) == "retry_requested"
    finally:
        fed.backing_off.discard(run_id)


async def _wait_for_change(fed: Federation, run_id: str, seconds: float, num_missing: int) -> str:
    """Wait for an event that may let a round open, and return its name, or "" after ``seconds``."""
    name, num_before = "", len(fed.sessions)
    with suppress(TimeoutError):
        async with asyncio.timeout(None if seconds == float("inf") else seconds):
            async with aclosing(fed.feed.watch()) as events:
                async for event in events:
                    is_start = (event.name, event.round) == ("round_opened", 1)  # it outdates the advice to stop a run
                    if is_start or event.name in _SHARED_EVENTS or (event.name in _RUN_EVENTS and event.run == run_id):
                        name = event.name
                        break
            await fed.sessions.wait_for_arrivals(num_before, num_missing)
            await fed.sessions.wait_to_scan(len(fed.registry.active_sites()))
    return name


def announce_estimate(fed: Federation, run: Run, sites: Collection[str]) -> None:
    """Record how long a run among ``sites`` will take, if any of them knows its own time."""
    reviews = list_reviews(fed, run.id)
    seconds = max((reviews[site].training_seconds for site in sites if site in reviews), default=0)
    if not seconds:
        return
    with suppress(ConfigError):  # the round explains why it cannot run
        outline = outline_round(run.plan, len(sites), fed.layout(run.initial_sha256))
        record_notice(fed, run.id, Notice("run_estimate", describe_run_cost(outline, seconds), "info"))


def describe_awaited_approvals(fed: Federation, run: Run) -> str:
    """Return for whom the run must wait, or "" if it may go on.

    It waits for every site that has yet to decide, except one that has appeared since the start. It also waits for a
    site that has said no, unless the plan sets a quorum or samples its sites, and so allows for absent ones.
    """
    if not (missing := list_unapproved(fed, run.id)):
        return ""
    sites = list_sites(fed, run).keys() - fed.registry.barred_sites().keys()
    if not is_starting(fed, run):
        sites = {site for site in sites & missing.keys() if fed.participations.has_participated(run.id, site)}
        sites -= list_replaced_suspects(fed, run)
    awaited = missing if expects_all(run.plan.cohort) else list_pending(missing)
    if not (awaited := {site: reason for site, reason in awaited.items() if site in sites}):
        return ""
    text = f"waiting for {format_reasons(awaited)}{_describe_conflicts(fed, run)}"
    named = sorted(awaited.keys() - list_pending(awaited).keys() or awaited)
    if len(named) > MAX_NAMED or len(named) == len(list_sites(fed, run)):
        return text
    if list_pending(awaited) == awaited and 2 * len(named) > len(list_sites(fed, run)):
        return text  # most sites have merely not decided yet
    options = " ".join(f"--remove-site {site}" for site in named)
    return f"{text}; to go on without {', '.join(named)}, use 'foedus run amend {run.id} {options}'"


def _describe_conflicts(fed: Federation, run: Run) -> str:
    """Return a clause about the objections that no approval will end, so that nobody waits days to learn of them."""
    reviews = {
        site: replace(review, objections=tuple(one for one in review.objections if one.rule != AWAITS_APPROVAL))
        for site, review in list_reviews(fed, run.id).items()
    }
    conflicts = format_objections(reviews)
    return conflicts and f"; there are also objections from {conflicts}"
