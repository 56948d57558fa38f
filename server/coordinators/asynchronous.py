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
from ..rounds.assignments import assignment
from ..rounds.buffer import Part, Turn, at_work, last_turns, order_in, waiting, why_too_old
from ..rounds.evaluation import conclude_earlier, evaluate_model, evaluated_beside, measured_beside
from ..rounds.summaries import shortfall
from ..storage.records import Round, Run, Verdict
from .bounded_staleness import may_begin
from .secure import able


async def fill_buffer(fed: Federation, run: Run, round: Round) -> Round:
    """Wait for updates; fix which of them count.

    Raises:
        QuorumNotMet: as ``gather``.
    """
    await gather(fed, run, round)
    # What came at the same moment is for the next model; who began first is first.
    first = sorted(waiting(fed, run), key=lambda each: (each[0], each[1].clock, each[1].site))[: round.target]
    buffered = [(number, part.site) for number, part in first]
    round = fed.rounds.close(run.id, round.number, {}, buffered=buffered)
    fed.feed.publish("round_closed", run=run.id, round=round.number)
    return round


async def gather(fed: Federation, run: Run, round: Round) -> None:
    """Wait until enough updates are there, or nothing of any other site moves.

    Once the plan's ``round_seconds`` are over those that are there suffice, or else as many as the quorum. Whoever is
    still at work then goes on, unless the buffer has waited for it in vain.

    Raises:
        QuorumNotMet: there are too few, and nothing of any other site moves.
    """
    cohort, orders, now = run.plan.cohort, at_work(fed, run), fed.clock.monotonic()
    ends = now + (cohort.round_seconds or float("inf"))
    collection = Collection(round.target, 1, cohort.deadline_seconds, ends)  # whoever comes may still make the quorum
    collection.accepted.update(part.site for _, part in waiting(fed, run))
    collection.ask([part.site for _, part in orders], now)
    for number, parts in groupby(orders, key=lambda each: each[0]):
        order = assignment(fed, run, fed.rounds.find(run.id, number) or round, order_in(run, number).phase)
        for _, part in parts:
            fed.sessions.send(part.site, order)
    work, earlier = order_in(run, round.number), [order_in(run, number) for number, _ in orders]
    turn = partial(_put_to_work, fed, run, round, collection, last_turns(fed, run, round))
    watching = asyncio.create_task(_look_at_who_comes(fed, work))
    try:
        async with evaluated_beside(fed, run):
            decision = await fed.collector.collect(work, collection, earlier, turn)
            if len(collection.accepted) < round.quorum and fed.clock.monotonic() >= ends:
                collection.target, collection.ends = round.quorum, float("inf")
                decision = await fed.collector.collect(work, collection, earlier, turn)
    finally:
        watching.cancel()
    missed = len(collection.accepted) < round.quorum
    if missed or (len(collection.accepted) < round.target and fed.clock.monotonic() < ends):
        silent = [(number, part) for number, part in at_work(fed, run) if part.site in decision.silent]
        give_up(fed, run, silent, f"nothing moved for {cohort.deadline_seconds:g} s")
    if missed:
        reason = shortfall(fed, round, collection, decision)
        fed.rounds.fail(run.id, round.number, reason)
        fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
        raise QuorumNotMet(reason)


async def evaluate_last(fed: Federation, run: Run, round: Round) -> Round:
    """Have all sites measure the last model of a run, and wait for them; any other is measured beside what follows."""
    conclude_earlier(fed, run, round)
    if measured_beside(run, round):
        return round
    give_up(fed, run, at_work(fed, run), "the run has its last model")
    for earlier in fed.rounds.committed(run.id)[:-1]:
        await evaluate_model(fed, run, earlier)  # it may be the best
    return await evaluate_model(fed, run, round)


async def _look_at_who_comes(fed: Federation, work: Work) -> None:
    while True:
        await fed.sessions.change()
        fed.collector.look_again(work)


def _put_to_work(fed: Federation, run: Run, round: Round, collection: Collection, turns: dict[str, Turn]) -> None:
    """Ask every site that is idle and may begin; each once in a round, for who has refused would refuse again."""
    assert run.plan.buffer is not None  # noqa: S101  (the plan of an asynchronous run)
    if len(collection.accepted) >= collection.target:
        return  # there is a newer model to begin with in a moment
    at_work, now = collection.open_sites, fed.clock.monotonic()
    others = {*able(fed, run, round.number)} - at_work - collection.accepted
    idle = {site for site in others if site not in turns or turns[site].round < round.number}
    if not idle:
        return
    busy = (at_work - collection.decide(now).silent) | collection.accepted
    clocks = {site: turn.clock + (site not in at_work) for site, turn in turns.items()}
    begin = may_begin(idle, busy, clocks, run.plan.buffer.max_lead)
    if not begin:
        return
    work = order_in(run, round.number)
    fed.rounds.ask_beside(work, begin)
    turns |= {site: Turn(round.number, clock) for site, clock in begin.items()}
    collection.ask(begin, now)
    order = assignment(fed, run, round, work.phase)
    for site in begin:
        fed.sessions.send(site, order)


def give_up_outdated(fed: Federation, run: Run, number: int) -> None:
    """Let go of every site whose update would be too old for round ``number``, so that it begins anew."""
    kept = waiting(fed, run) if run.plan.protection == "none" else []  # others are looked at once they are to be summed
    for origin, part in (*at_work(fed, run), *kept):
        if run.plan.buffer is not None and (reason := why_too_old(run.plan.buffer, number - origin)):
            give_up(fed, run, [(origin, part)], reason)


def give_up(fed: Federation, run: Run, parts: Iterable[Part], reason: str) -> None:
    """Let go of sites at work: their updates are not taken any more."""
    for number, part in parts:
        work = order_in(run, number)
        fed.participations.settle(work, part.site, Verdict.ABSENT, code=StaleRound.__name__, reason=reason)
        fed.metrics.update_decided(Verdict.ABSENT, StaleRound.__name__)
        fed.sessions.send(part.site, Release(work, Outcome.LATE, reason))
