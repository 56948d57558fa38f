"""Asynchronous rounds (FedBuff: Nguyen et al. 2022): a site that is done trains anew, and waits for no slower one.

A round is what fills the buffer once. It is opened, committed and evaluated as a synchronous one is, except that only
idle sites are asked, and that the updates of sites asked in earlier rounds count too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from itertools import groupby

from ...errors import QuorumNotMet, StaleRound
from ...protos.messages import Outcome, Release, Work
from ..collection import Collection
from ..federation import Federation
from ..rounds.assignments import build_assignment
from ..rounds.buffer import (
    BufferEntry,
    LastAssignment,
    check_staleness,
    find_last_assignments,
    list_buffered,
    list_training,
    make_training_work,
)
from ..rounds.evaluation import (
    close_earlier_evaluations,
    evaluate_in_background,
    evaluate_model,
    evaluates_in_background,
)
from ..rounds.summaries import describe_shortfall
from ..storage.records import Round, Run, Verdict
from .bounded_staleness import select_startable
from .secure import list_available


async def fill_buffer(fed: Federation, run: Run, round: Round) -> Round:
    """Wait for updates; fix which of them count.

    Raises:
        QuorumNotMet: as ``gather``.
    """
    await gather_updates(fed, run, round)
    # What came at the same moment is for the next model; who began first is first.
    first = sorted(list_buffered(fed, run), key=lambda each: (each[0], each[1].clock, each[1].site))[: round.target]
    buffered = [(number, part.site) for number, part in first]
    round = fed.rounds.close(run.id, round.number, {}, buffered=buffered)
    fed.feed.publish("round_closed", run=run.id, round=round.number)
    return round


async def gather_updates(fed: Federation, run: Run, round: Round) -> None:
    """Wait until enough updates are there, or nothing of any other site moves.

    Once the plan's ``round_seconds`` are over those that are there suffice, or else as many as the quorum. Whoever is
    still at work then goes on, unless the buffer has waited for it in vain.

    Raises:
        QuorumNotMet: there are too few, and nothing of any other site moves.
    """
    cohort, orders, now = run.plan.cohort, list_training(fed, run), fed.clock.monotonic()
    ends = now + (cohort.round_seconds or float("inf"))
    collection = Collection(round.target, 1, cohort.deadline_seconds, ends)  # whoever comes may still make the quorum
    collection.accepted.update(part.site for _, part in list_buffered(fed, run))
    collection.ask([part.site for _, part in orders], now)
    for number, parts in groupby(orders, key=lambda each: each[0]):
        order = build_assignment(
            fed, run, fed.rounds.find(run.id, number) or round, make_training_work(run, number).phase
        )
        for _, part in parts:
            fed.sessions.send(part.site, order)
    work, earlier = make_training_work(run, round.number), [make_training_work(run, number) for number, _ in orders]
    turn = partial(_put_to_work, fed, run, round, collection, find_last_assignments(fed, run, round))
    watching = asyncio.create_task(_look_at_who_comes(fed, work))
    try:
        async with evaluate_in_background(fed, run):
            decision = await fed.collector.collect(work, collection, earlier, turn)
            if len(collection.accepted) < round.quorum and fed.clock.monotonic() >= ends:
                collection.target, collection.ends = round.quorum, float("inf")
                decision = await fed.collector.collect(work, collection, earlier, turn)
    finally:
        watching.cancel()
    missed = len(collection.accepted) < round.quorum
    if missed or (len(collection.accepted) < round.target and fed.clock.monotonic() < ends):
        silent = [(number, part) for number, part in list_training(fed, run) if part.site in decision.silent]
        cancel_training(fed, run, silent, f"nothing moved for {cohort.deadline_seconds:g} s")
    if missed:
        reason = describe_shortfall(fed, round, collection, decision)
        fed.rounds.fail(run.id, round.number, reason)
        fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
        raise QuorumNotMet(reason)


async def evaluate_last(fed: Federation, run: Run, round: Round) -> Round:
    """Have all sites measure the last model of a run, and wait for them; any other is measured beside what follows."""
    close_earlier_evaluations(fed, run, round)
    if evaluates_in_background(run, round):
        return round
    cancel_training(fed, run, list_training(fed, run), "the run has its last model")
    for earlier in fed.rounds.list_committed(run.id)[:-1]:
        await evaluate_model(fed, run, earlier)  # it may be the best
    return await evaluate_model(fed, run, round)


async def _look_at_who_comes(fed: Federation, work: Work) -> None:
    while True:
        await fed.sessions.wait_for_change()
        fed.collector.wake(work)


def _put_to_work(
    fed: Federation, run: Run, round: Round, collection: Collection, turns: dict[str, LastAssignment]
) -> None:
    """Ask every site that is idle and may begin; each once in a round, for who has refused would refuse again."""
    assert run.plan.buffer is not None  # noqa: S101  (the plan of an asynchronous run)
    if len(collection.accepted) >= collection.target:
        return  # there is a newer model to begin with in a moment
    at_work, now = collection.open_sites, fed.clock.monotonic()
    others = {*list_available(fed, run, round.number)} - at_work - collection.accepted
    idle = {site for site in others if site not in turns or turns[site].round < round.number}
    if not idle:
        return
    busy = (at_work - collection.decide(now).silent) | collection.accepted
    clocks = {site: turn.clock + (site not in at_work) for site, turn in turns.items()}
    begin = select_startable(idle, busy, clocks, run.plan.buffer.max_lead)
    if not begin:
        return
    work = make_training_work(run, round.number)
    fed.rounds.ask_with_clocks(work, begin)
    turns |= {site: LastAssignment(round.number, clock) for site, clock in begin.items()}
    collection.ask(begin, now)
    order = build_assignment(fed, run, round, work.phase)
    for site in begin:
        fed.sessions.send(site, order)


def cancel_outdated(fed: Federation, run: Run, number: int) -> None:
    """Let go of every site whose update would be too old for round ``number``, so that it begins anew."""
    kept = (
        list_buffered(fed, run) if run.plan.protection == "none" else []
    )  # others are looked at once they are to be summed
    for origin, part in (*list_training(fed, run), *kept):
        if run.plan.buffer is not None and (reason := check_staleness(run.plan.buffer, number - origin)):
            cancel_training(fed, run, [(origin, part)], reason)


def cancel_training(fed: Federation, run: Run, parts: Iterable[BufferEntry], reason: str) -> None:
    """Let go of sites at work: their updates are not taken any more."""
    for number, part in parts:
        work = make_training_work(run, number)
        fed.participations.settle(work, part.site, Verdict.ABSENT, code=StaleRound.__name__, reason=reason)
        fed.metrics.count_update(Verdict.ABSENT, StaleRound.__name__)
        fed.sessions.send(part.site, Release(work, Outcome.LATE, reason))
