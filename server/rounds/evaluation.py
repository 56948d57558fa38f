"""The sites measure a new model: before the next round, or beside it where nobody is to wait for a slow one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ...errors import FoedusError
from ...privacy.evaluation import clamp_metrics
from ...protos.messages import Outcome, Phase, Release, Work
from ..collection import Collection
from ..federation import Federation
from ..notice_sources.evaluation import check_bounds
from ..notices import record_notice
from ..storage.records import Round, RoundState, Run, Verdict
from .buffer import list_aggregated, list_busy
from .responses import send_assignments
from .sampling import aggregate_metrics
from .secure_evaluation import close_session, pool_metrics
from .stopping import is_last_round


async def evaluate_model(fed: Federation, run: Run, round: Round) -> Round:
    """Have all sites measure a round's model, and wait for them."""
    return await _answered(fed, run, round, _ask_to_measure(fed, run, round, _everyone(fed, run, round)))


def evaluates_in_background(run: Run, round: Round) -> bool:
    """Whether the next round begins before a round's model is measured."""
    return run.plan.buffer is not None and round.state is RoundState.COMMITTED and not is_last_round(run, round)


@asynccontextmanager
async def evaluate_in_background(fed: Federation, run: Run) -> AsyncIterator[None]:
    """Have models measured for as long as something else is done: the first that has yet to be by all sites, whoever is
    at work doing so afterwards, and the newest by those that are idle.

    Whoever has not answered by then is asked again the next time.
    """
    unmeasured = fed.rounds.list_committed(run.id)
    if not unmeasured:
        yield
        return
    # They hear of it before they are asked to train: what comes first at a site is done first.
    first, newest = unmeasured[0], unmeasured[-1]
    asked = [(first, _everyone(fed, run, first))]
    if newest != first and not run.plan.evaluation.protected:  # a few idle sites are too few to pool
        asked.append((newest, _everyone(fed, run, newest) - list_busy(fed, run)))
    collections = [(round, _ask_to_measure(fed, run, round, sites)) for round, sites in asked]
    tasks = [
        asyncio.create_task(_or_hold(fed, run, round, collection, by_all=round == first))
        for round, collection in collections
    ]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def close_earlier_evaluations(fed: Federation, run: Run, newest: Round) -> None:
    """Wait no longer for what idle sites say of models before the newest; nor for what all say, if that takes too long.

    Whoever was at work when a model was made has ended that within ``max_staleness`` models or been let go, and has as
    long again to measure it.
    """
    earlier = fed.rounds.list_committed(run.id)[:-1]
    for round in earlier[1:]:
        _conclude(fed, run, round, "there is a newer model to measure", by_all=False)
    for round in earlier[:1]:
        if run.plan.buffer and newest.number - round.number > 2 * (run.plan.buffer.max_staleness + 1):
            _conclude(fed, run, round)


async def _or_hold(fed: Federation, run: Run, round: Round, collection: Collection, *, by_all: bool) -> None:
    try:
        await _answered(fed, run, round, collection, by_all=by_all)
    except FoedusError as error:
        fed.hold(run.id, str(error))


async def _answered(fed: Federation, run: Run, round: Round, collection: Collection, *, by_all: bool = True) -> Round:
    work = Work(run.id, round.number, Phase.EVALUATE)
    if fed.secagg.find(work.pooling) is None:  # an open session has its participants already
        await fed.collector.collect(work, collection)
    pooled = await pool_metrics(fed, run, round) if run.plan.evaluation.protection != "none" else None
    return _conclude(fed, run, round, by_all=by_all, pooled=pooled)


def _conclude(
    fed: Federation,
    run: Run,
    round: Round,
    late: str = "no answer in time",
    *,
    by_all: bool = True,
    pooled: dict[str, float] | None = None,
) -> Round:
    """Take a round's model for measured, with the answers there are; ``late`` says why no other is waited for.

    Only one that was measured ``by_all`` can be the best or reach the target: the figures of a few idle sites are no
    match for those of others. ``pooled`` are the metrics from secure aggregation, if the plan uses it.
    """
    plan, work = run.plan.evaluation, Work(run.id, round.number, Phase.EVALUATE)
    parts = fed.participations.in_phase(run.id, round.number, Phase.EVALUATE)
    answers = [(p.num_examples, p.metrics) for p in parts if p.verdict is Verdict.ACCEPTED]
    metrics = clamp_metrics(aggregate_metrics(run.plan, answers) if pooled is None else pooled, plan)
    for notice in check_bounds(run.plan, metrics):
        record_notice(fed, run.id, notice, round.number)
    value = metrics.get(plan.metric) if by_all else None
    improved = value is not None and plan.improves(value, fed.runs.find(run.id).best_value)
    best = (round.model_sha256, value) if improved and round.model_sha256 and value is not None else None
    absent = {p.site: late for p in parts if p.verdict is Verdict.ASKED}
    round = fed.rounds.finish_evaluation(run.id, round.number, metrics=metrics, absent=absent, best=best)
    close_session(fed, work)
    for site in absent:
        fed.sessions.send(site, Release(work, Outcome.LATE, late))
    fed.feed.publish("round_evaluated", run=run.id, round=round.number, metrics=metrics)
    return round


def _everyone(fed: Federation, run: Run, round: Round) -> set[str]:
    """Every connected site, and those whose updates are in the model: after the server's own restart
    nobody is connected yet, and they are on their way back."""
    asked = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    contributed = {p.site for p in asked if p.verdict is Verdict.ACCEPTED}
    contributed |= {p.site for _, p in list_aggregated(fed, run, round)}  # whenever they were asked
    return {*fed.available(run.plan.task), *contributed & fed.registry.active_sites()}


def _ask_to_measure(fed: Federation, run: Run, round: Round, sites: set[str]) -> Collection:
    """Ask those of the sites that were not asked yet; the collection of what all will answer."""
    work = Work(run.id, round.number, Phase.EVALUATE)
    asked = {part.site for part in fed.participations.in_phase(run.id, round.number, Phase.EVALUATE)}
    if new := sorted(sites - asked):
        fed.rounds.ask(work, new)
    parts = fed.participations.in_phase(run.id, round.number, Phase.EVALUATE)
    return send_assignments(fed, run, round, work, parts, target=len(parts), quorum=0)
