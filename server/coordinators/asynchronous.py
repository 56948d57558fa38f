"""Buffered asynchronous rounds (FedBuff: Nguyen et al. 2022), in which sites do not wait for stragglers.

A round fills the buffer once. It is opened, committed and evaluated like a synchronous round, but only idle sites get
assignments, and updates assigned in earlier rounds also count.

With automatic DP-SGD settings, a round that measures starts all sites anew and waits for them. All updates in a buffer
therefore have the same settings.

A site's clock counts how often it has trained in the run (see ``bounded_staleness``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from itertools import groupby

from ...algorithms.private_training.selection import select_private_training
from ...errors import StaleRound
from ...protos.messages import Outcome, Release, Work
from ..collection import Collection, choose_lenience, count_half, limit_stragglers
from ..federation import Federation
from ..rounds.assignments import build_assignment
from ..rounds.buffer import (
    BufferEntry,
    LastAssignment,
    check_staleness,
    find_last_assignments,
    list_buffered,
    list_busy,
    list_training,
    make_training_work,
)
from ..rounds.evaluation import (
    close_earlier_evaluations,
    evaluate_in_background,
    evaluate_model,
    evaluates_in_background,
)
from ..rounds.membership import drop_backing_off
from ..rounds.protection import get_protection
from ..rounds.retries import fail_attempt, retry_attempt, wait_for_sites
from ..rounds.shortfall import diagnose, list_training_parts
from ..rounds.summaries import describe_shortfall
from ..storage.records import Round, Run, Verdict
from .bounded_staleness import select_startable


async def fill_buffer(fed: Federation, run: Run, round: Round) -> Round:
    """Wait for updates with ``gather_updates``, then close the round with at most one buffer of them."""
    round = await gather_updates(fed, run, round)
    if round.reason:
        return round
    # The oldest assignments go first. Surplus updates stay buffered for the next round.
    first = sorted(list_buffered(fed, run), key=lambda each: (each[0], each[1].clock, each[1].site))[: round.target]
    buffered = [(number, part.site) for number, part in first]
    round = fed.rounds.close(run.id, round.number, {}, buffered=buffered)
    fed.feed.publish("round_closed", run=run.id, round=round.number)
    return round


async def gather_updates(fed: Federation, run: Run, round: Round) -> Round:
    """Wait until the buffer is full or no remaining site makes progress. Return the round, with a reason if it failed.

    After ``cohort.round_seconds`` or the straggler limit, the quorum is enough. Sites that are still training continue,
    unless the round timed out waiting for their progress.

    Raises:
        QuorumNotMet: Too few updates arrived, and no retry is left.
    """
    await _wait_after_restart(fed, run, round)
    cohort, training, now = run.plan.cohort, list_training(fed, run), fed.clock.monotonic()
    ends = now + (cohort.round_seconds or float("inf"))
    collection = Collection(round.target, 1, cohort.deadline_seconds, ends)  # sites joining later may reach the quorum
    collection.accepted.update(part.site for _, part in list_buffered(fed, run))
    lenience = choose_lenience(run.plan, waits_for_all=select_private_training(run.plan).measures(round.number))
    collection.limits = limit_stragglers(cohort, _count_pacing(run, round), now, lenience)
    collection.ask([part.site for _, part in training], now)
    for number, parts in groupby(training, key=lambda each: each[0]):
        assignment = build_assignment(
            fed, run, fed.rounds.find(run.id, number) or round, make_training_work(run, number).phase
        )
        for _, part in parts:
            fed.sessions.send(part.site, assignment)
    work, earlier = make_training_work(run, round.number), [make_training_work(run, number) for number, _ in training]
    assign = partial(_assign_idle_sites, fed, run, round, collection, find_last_assignments(fed, run, round))
    watcher = asyncio.create_task(_watch_connections(fed, work))
    try:
        async with evaluate_in_background(fed, run):
            decision = await fed.collector.collect(work, collection, earlier, assign, delays_run=False)
            if len(collection.accepted) < round.quorum and fed.clock.monotonic() >= ends:
                collection.target, collection.ends = round.quorum, float("inf")
                decision = await fed.collector.collect(work, collection, earlier, assign, delays_run=False)
    finally:
        watcher.cancel()
    missed = len(collection.accepted) < round.quorum
    if missed or (len(collection.accepted) < round.target and fed.clock.monotonic() < min(ends, collection.ends)):
        silent = [(number, part) for number, part in list_training(fed, run) if part.site in decision.silent]
        cancel_training(fed, run, silent, f"no progress for {cohort.deadline_seconds:g} s")
    if not missed:
        return round
    reason = describe_shortfall(fed, round, collection, decision)
    fail_attempt(fed, round, reason)
    asked, expected = (
        list_training_parts(fed, round),
        (round.available & fed.registry.active_sites()) - fed.run_sites.list_removed(run.id),
    )
    offline = expected - {*fed.available(run.plan.task)} - collection.accepted
    spare = len(expected | {part.site for part in asked}) - round.quorum
    return await retry_attempt(fed, run, round, reason, diagnose(fed, asked, decision.silent | offline, spare=spare))


async def evaluate_last(fed: Federation, run: Run, round: Round) -> Round:
    """Evaluate the run's final model and wait for the result. Earlier models are evaluated in the background."""
    close_earlier_evaluations(fed, run, round)
    if evaluates_in_background(run, round):
        return round
    cancel_training(fed, run, list_training(fed, run), "the run's final model is complete")
    for earlier in fed.rounds.list_committed(run.id)[:-1]:
        await evaluate_model(fed, run, earlier)  # it may be the best
    return await evaluate_model(fed, run, round)


def _count_pacing(run: Run, round: Round) -> int:
    """Return the number of updates that start the straggler limit. The fastest site must not measure alone."""
    if select_private_training(run.plan).measures(round.number):
        return max(round.quorum, count_half(len(round.available)))
    return round.quorum


async def _wait_after_restart(fed: Federation, run: Run, round: Round) -> None:
    """Let idle sites reconnect if the buffer needs them. With nobody to ask, the attempt would fail at once."""
    if fed.clock.monotonic() >= fed.started + run.plan.cohort.deadline_seconds:
        return

    def describe_missing() -> str:
        present = list_busy(fed, run) | set(fed.available_to(run))
        if len(present) >= round.target:
            return ""
        expected = (round.available & fed.registry.active_sites()) - fed.run_sites.list_removed(run.id)
        if expected <= present | set(fed.available(run.plan.task)):
            return ""
        return f"waiting for the sites of round {round.number} to reconnect"

    if describe_missing():
        await wait_for_sites(fed, run, round.number, describe_missing)
        fed.runs.set_reason(run.id, "")


async def _watch_connections(fed: Federation, work: Work) -> None:
    while True:
        await fed.sessions.wait_for_change()
        fed.collector.wake(work)


def _assign_idle_sites(
    fed: Federation, run: Run, round: Round, collection: Collection, last_assignments: dict[str, LastAssignment]
) -> None:
    """Assign training to the idle sites that may start, at most once per round so that refusals are not retried."""
    assert run.plan.buffer is not None  # noqa: S101  (the plan of an asynchronous run)
    if len(collection.accepted) >= collection.target:
        return  # a newer model is about to be committed
    training, now = collection.open_sites, fed.clock.monotonic()
    eligible = get_protection(fed, round.protection).list_eligible(run, round.number)
    others = {*drop_backing_off(fed, run, round.number, eligible)} - training - collection.accepted
    idle = {site for site in others if site not in last_assignments or last_assignments[site].round < round.number}
    if not idle:
        return
    busy = (training - collection.decide(now).silent) | collection.accepted
    clocks = {site: last.clock + (site not in training) for site, last in last_assignments.items()}
    starting = select_startable(idle, busy, clocks, run.plan.buffer.max_lead)
    if not starting:
        return
    work = make_training_work(run, round.number)
    fed.rounds.ask_with_clocks(work, starting)
    last_assignments |= {site: LastAssignment(round.number, clock) for site, clock in starting.items()}
    collection.ask(starting, now)
    assignment = build_assignment(fed, run, round, work.phase)
    for site in starting:
        fed.sessions.send(site, assignment)


def cancel_outdated(fed: Federation, run: Run, number: int) -> None:
    """Cancel training whose update would be too stale for round ``number``, so that the site starts again."""
    method = select_private_training(run.plan)
    if method.measures(number) or method.measures(number - 1):
        parts = (*list_training(fed, run), *list_buffered(fed, run))
        cancel_training(fed, run, parts, "the settings are being renewed from a measurement")
    # Under secure aggregation, buffered updates are checked when the participants are chosen.
    kept = [] if run.plan.mode.hides_updates else list_buffered(fed, run)
    for origin, part in (*list_training(fed, run), *kept):
        if run.plan.buffer is not None and (reason := check_staleness(run.plan.buffer, number - origin)):
            cancel_training(fed, run, [(origin, part)], reason)


def cancel_training(fed: Federation, run: Run, parts: Iterable[BufferEntry], reason: str) -> None:
    """Cancel the given assignments. Their updates are no longer accepted."""
    for number, part in parts:
        work = make_training_work(run, number)
        fed.participations.settle(work, part.site, Verdict.ABSENT, code=StaleRound.__name__, reason=reason)
        fed.metrics.count_absent(part.site, StaleRound.__name__)
        fed.sessions.send(part.site, Release(work, Outcome.LATE, reason))
