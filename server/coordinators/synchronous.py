"""Synchronous rounds: a cohort trains from the global model, and its updates are aggregated into the next one."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from ...algorithms.compression.uploads import uses_error_feedback
from ...algorithms.registry import algorithm_for
from ...core.memory import trim_large_heap
from ...errors import FoedusError
from ...plan import Plan
from ...protos.messages import Outcome, Phase, Release, Work
from ..federation import Federation
from ..model_update.combine import StepFiles
from ..rounds.buffer import delete_aggregated, list_aggregated
from ..rounds.compression.patches import compress_step
from ..rounds.metrics import combine_training
from ..rounds.protection import get_protection
from ..rounds.summaries import describe_commit
from ..rounds.suspension import suspend_distrusted
from ..storage.records import Participation, Round, Run, UpdateScore, Verdict
from .model_step import run_model_step

TRIM_HEAP_ABOVE_BYTES = 1 << 20  # the heap is trimmed only after aggregating a model larger than this


async def collect_updates(fed: Federation, run: Run, round: Round) -> Round:
    """Have the round's mode collect the cohort's updates and close the round."""
    return await get_protection(fed, round.protection).collect(run, round, on_failure=lambda _: None)


async def commit_model(fed: Federation, run: Run, round: Round) -> Round:
    """Aggregate the accepted updates and store the next model in one transaction.

    Asynchronous rounds also use this step. If it fails, the mode may abort or reopen the round instead.
    """
    parts = list_contributors(fed, run, round)
    try:
        scores, step = await run_model_step(fed, run, round, parts)
    except FoedusError as error:
        return await get_protection(fed, round.protection).recover(run, round, error)
    return await store_model(fed, run, round, parts, scores, step)


async def store_model(
    fed: Federation,
    run: Run,
    round: Round,
    parts: Sequence[tuple[int, Participation]],
    scores: Mapping[str, UpdateScore],
    step: StepFiles,
) -> Round:
    """Commit the files of the next model with the contributors' scores, and release the contributors."""
    rounds = round.number if step.noised and step.noised.last else run.plan.rounds_to_run
    with fed.blobs.pin() as pins:
        step = await compress_step(fed, run, round, step, pins, last=round.number >= rounds)
        await pins.add((step.model, step.state, step.aggregator_state))
        round = fed.rounds.commit(
            run.id,
            round.number,
            model_sha256=step.model.sha256,
            optimizer_sha256=step.state.sha256 if step.state else None,
            aggregator_sha256=step.aggregator_state.sha256 if step.aggregator_state else None,
            metrics=combine_training(
                fed,
                run,
                round.number,
                [(p.site, p.num_examples, p.metrics) for _, p in parts if not scores[p.site].reason],
            ),
            scores=scores,
            memory=fed.config.reputation.memory,
            evaluates=run.plan.evaluation.due(round.number, rounds),
            noised=step.noised,
        )
    excluded = {site: score for site, score in sorted(scores.items()) if score.reason}
    for number, part in parts:
        outcome = Outcome.REJECTED if part.site in excluded else Outcome.COUNTED
        fed.sessions.send(part.site, Release(Work(run.id, number, Phase.TRAIN), outcome, scores[part.site].reason))
    fed.metrics.count_excluded(run.plan.aggregator.name, len(excluded))
    fed.blob_collector.collect()
    get_protection(fed, round.protection).forget(run, round.number)
    if run.plan.buffer is not None and not run.plan.mode.hides_updates:
        delete_aggregated(fed, run, round, run.plan.buffer)
    else:
        fed.inbox.forget_round(run.id, round.number - 1 if run.plan.cohort.late == "keep" else round.number)
    fed.feed.publish(
        "round_committed",
        run=run.id,
        round=round.number,
        metrics=round.training_metrics,
        detail=describe_commit(round, excluded),
    )
    suspend_distrusted(fed)
    if fed.blobs.path(step.model.sha256).stat().st_size > TRIM_HEAP_ABOVE_BYTES:
        await asyncio.to_thread(trim_large_heap)
    return round


def list_contributors(fed: Federation, run: Run, round: Round) -> list[tuple[int, Participation]]:
    """Return (round assigned, participation) for each update to aggregate, sorted by site name.

    With ``cohort.late = "keep"``, a late update of the previous round is used if its site sent nothing newer. A site
    whose newer update was invalid counts as detected Byzantine and contributes nothing. If sites keep state, a late
    update is also dropped if its site's state has changed since it was assigned.
    """
    if run.plan.buffer is not None and not run.plan.mode.hides_updates:
        return list_aggregated(fed, run, round)
    found = {
        p.site: (round.number, p)
        for p in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        if p.verdict is Verdict.ACCEPTED
    }
    if run.plan.cohort.late == "keep":
        dropped = fed.participations.list_invalid(run.id, round.number)
        counted = fed.participations.map_counted_rounds(run.id) if _keeps_site_state(run.plan) else {}
        dropped += [site for site, number in counted.items() if number == round.number - 1]
        for p in fed.participations.in_phase(run.id, round.number - 1, Phase.TRAIN):
            if p.verdict is Verdict.LATE and p.sha256 and p.site not in dropped:
                found.setdefault(p.site, (round.number - 1, p))
    return [found[site] for site in sorted(found)]


def _keeps_site_state(plan: Plan) -> bool:
    if plan.adapts_uploads and plan.compression is not None and plan.compression.error_feedback is not False:
        return True
    algorithm, codec = algorithm_for(plan.algorithm), plan.upload_compression
    return bool(algorithm and algorithm.keeps_state) or bool(codec and uses_error_feedback(codec))
