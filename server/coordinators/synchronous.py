"""Synchronous rounds: a cohort trains from one model, and its updates become the next one."""

from __future__ import annotations

import asyncio

from ...errors import QuorumNotMet, SecureSumFailed
from ...protos.messages import Outcome, Phase, Release, Work
from ..collection import CollectionState
from ..federation import Federation
from ..memory import trim_heap
from ..notice_sources.precision import check_plain_weights
from ..notices import record_notice
from ..rounds.buffer import delete_aggregated, list_aggregated, weigh_by_staleness
from ..rounds.responses import collect_responses
from ..rounds.sampling import weighted_mean
from ..rounds.summaries import describe_commit, describe_shortfall, format_list
from ..rounds.suspension import suspend_distrusted
from ..secagg.state import snapshot_state
from ..storage.records import Notice, Participation, Round, Run, UpdateScore, Verdict
from .dp_step import account_secagg_release, load_central_dp_round, new_noise_secret, step_with_noise
from .plain_step import run_plain_step
from .secure import ABORTS_AFTER_UNMASKING, abort_after_unmasking, run_secagg_step

SMALL_BYTES = 1 << 20


async def collect_updates(fed: Federation, run: Run, round: Round) -> Round:
    """Ask the cohort and wait until the round is over; fix which updates count."""
    work = Work(run.id, round.number, Phase.TRAIN)
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    collection, decision = await collect_responses(
        fed,
        run,
        round,
        work,
        parts,
        target=round.target,
        quorum=round.quorum,
        indispensable=run.plan.aggregator.reference,
    )
    if decision.state is CollectionState.MISSED:
        reason = describe_shortfall(fed, round, collection, decision)
        fed.rounds.fail(run.id, round.number, reason)
        fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
        raise QuorumNotMet(reason)
    still_open = sorted(collection.open_sites)
    silent = f"nothing moved for {run.plan.cohort.deadline_seconds:g} s"
    absent = {site: silent if site in decision.silent else "still at work at the close" for site in still_open}
    round = fed.rounds.close(run.id, round.number, absent, new_noise_secret(run))
    for _ in still_open:
        fed.metrics.count_update(Verdict.ABSENT)
    if run.plan.cohort.late == "drop":
        for site in still_open:
            fed.sessions.send(site, Release(work, Outcome.LATE, f"round {round.number} has closed"))
    fed.feed.publish("round_closed", run=run.id, round=round.number, detail=format_list("absent: ", still_open))
    return round


async def commit_model(fed: Federation, run: Run, round: Round) -> Round:
    """Combine the accepted updates into the next model and record it, in one transaction.

    Returns:
        The round, committed; or spent, where their secure sum is not of what was judged.
    """
    parts = list_contributors(fed, run, round)
    # One that has sent something better since has its say, and is no liar less among the rest.
    num_worthless = len({*fed.participations.list_invalid(run.id, round.number)} - {part.site for _, part in parts})
    notices: tuple[Notice, ...] = ()
    noised, noise = None, load_central_dp_round(fed, run, round)
    if noise is not None and run.plan.protection == "none":
        judged, step, noised = await asyncio.to_thread(step_with_noise, fed, run, round, parts, noise)
    elif run.plan.protection == "none":
        bases = fed.rounds.bases(run.id, {number for number, _ in parts})
        judged, step = await asyncio.to_thread(run_plain_step, fed, run, round, parts, num_worthless, bases)
        notices = tuple(check_plain_weights(run.plan, (part for _, part in parts)))
    else:
        session = fed.secagg.current(Work(run.id, round.number, Phase.TRAIN))
        try:
            found, step, noised, notices = await asyncio.to_thread(
                run_secagg_step,
                fed,
                run,
                round,
                snapshot_state(session.state),
                session.names,
                weigh_by_staleness(fed, run, round),
                noise,
            )
        except SecureSumFailed as error:
            if error.reason not in ABORTS_AFTER_UNMASKING:
                raise
            return abort_after_unmasking(fed, run, round, session, error)
        noised = noised or account_secagg_release(fed, session.descriptor)
        # Whose group was lost has sent an update that is in no sum.
        judged = {part.site: found.get(part.site, UpdateScore(number, 0.0, None)) for number, part in parts}
    for notice in notices:
        record_notice(fed, run.id, notice, round.number)
    # No await from here to the commit: no other run may tidy up a model that no record names yet.
    for written in (step.model, step.state, step.aggregator_state):
        if written is not None:
            fed.blobs.adopt(written.path, written.sha256)
    round = fed.rounds.commit(
        run.id,
        round.number,
        model_sha256=step.model.sha256,
        optimizer_sha256=step.state.sha256 if step.state else None,
        aggregator_sha256=step.aggregator_state.sha256 if step.aggregator_state else None,
        metrics=weighted_mean(
            [(p.num_examples, p.metrics) for _, p in parts if not judged[p.site].reason],
            run.plan.aggregator.max_examples,
        ),
        judgements=judged,
        memory=fed.config.reputation.memory,
        evaluates=run.plan.evaluation.due(round.number, round.number if noised and noised.last else run.plan.rounds),
        noised=noised,
    )
    left_out = {site: judgement for site, judgement in sorted(judged.items()) if judgement.reason}
    for number, part in parts:
        outcome = Outcome.REJECTED if part.site in left_out else Outcome.COUNTED
        fed.sessions.send(part.site, Release(Work(run.id, number, Phase.TRAIN), outcome, judged[part.site].reason))
    fed.metrics.count_excluded(run.plan.aggregator.name, len(left_out))
    fed.blobs.keep_only(fed.runs.blobs_in_use())
    fed.secagg.forget(run.id, round.number)
    if run.plan.buffer is not None and run.plan.protection == "none":
        delete_aggregated(fed, run, round, run.plan.buffer)
    else:
        fed.inbox.forget_round(run.id, round.number - 1 if run.plan.cohort.late == "keep" else round.number)
    fed.feed.publish(
        "round_committed",
        run=run.id,
        round=round.number,
        metrics=round.training_metrics,
        detail=describe_commit(round, left_out),
    )
    suspend_distrusted(fed)
    if fed.blobs.path(step.model.sha256).stat().st_size > SMALL_BYTES:
        await asyncio.to_thread(trim_heap)
    return round


def list_contributors(fed: Federation, run: Run, round: Round) -> list[tuple[int, Participation]]:
    """(round of origin, participation) of each update that counts, by site name.

    A late update of the round before stands in for its site if that sent nothing newer. One whose
    newer update was worthless is counted as exposed, and has nothing in the round.
    """
    if run.plan.buffer is not None and run.plan.protection == "none":
        return list_aggregated(fed, run, round)
    found = {
        p.site: (round.number, p)
        for p in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        if p.verdict is Verdict.ACCEPTED
    }
    if run.plan.cohort.late == "keep":
        exposed = fed.participations.list_invalid(run.id, round.number)
        for p in fed.participations.in_phase(run.id, round.number - 1, Phase.TRAIN):
            if p.verdict is Verdict.LATE and p.sha256 and p.site not in exposed:
                found.setdefault(p.site, (round.number - 1, p))
    return [found[site] for site in sorted(found)]
