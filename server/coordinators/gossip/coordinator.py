"""Gossip rounds: each site trains its own model, sends it to its neighbours and mixes it with theirs.

The server selects the members and records the deliveries. All sites mix by that record, so their mixing weights stay
consistent when messages are lost. The server sees names, digests and metrics, but no model except the initial one.

In a global merge (``Phase.UNITE``), an elected leader site combines all models into one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from ....aggregators.gossip.topology import build_graph
from ....algorithms.private_training.selection import select_private_training
from ....metrics.labels import name_classes
from ....metrics.reported import CONSENSUS_DISTANCE
from ....planning.byzantine import count_outvoting
from ....planning.notices.evaluation import check_bounds
from ....protos.messages import Delivery, Evaluation, Outcome, Phase, Release, Work
from ...collection import LENIENCE, CollectionState, count_half, limit_stragglers
from ...federation import Federation
from ...notices import record_notice
from ...rounds.assignments import build_assignment
from ...rounds.comparison import score_reports
from ...rounds.metrics import combine_answers, combine_evaluation, combine_training
from ...rounds.model_selection import SelectionStep, has_reached_target
from ...rounds.peers import list_assigned, list_departed, list_leader_candidates
from ...rounds.pooling.outcome import EvaluationOutcome
from ...rounds.pooling.performance import assess_gains
from ...rounds.responses import collect_responses, find_start
from ...rounds.retries import fail_attempt, lacks_required, pause_run, retry_attempt, wait_for_required, wait_to_retry
from ...rounds.sampling import aggregate_metrics
from ...rounds.selection_state import judge_evaluation, load_selection
from ...rounds.shortfall import diagnose, list_training_parts
from ...rounds.summaries import describe_absent, describe_timeout, format_list
from ...storage.records import Participation, Round, Run, Verdict
from ...studies.review import list_reviews
from .exchange import ExchangeCollection
from .global_merge import MergeCollection
from .tuning import Measured, choose_settings


async def exchange_models(fed: Federation, run: Run, round: Round) -> Round:
    """Have the members train and exchange models, then close the round and record the deliveries."""
    plan, work = run.plan, Work(run.id, round.number, Phase.TRAIN)
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    members, now = [part.site for part in parts], fed.clock.monotonic()
    assert plan.gossip is not None  # noqa: S101  (the plan of a gossip run)
    exchange = ExchangeCollection(
        build_graph(plan.gossip, members, plan.seed, round.number),
        round.attempt,
        round.quorum,
        plan.cohort.deadline_seconds,
        now + (plan.cohort.round_seconds or float("inf")),
    )
    started = find_start(fed, round.started, resumed=round.started < fed.clock.now() - (now - fed.started))
    exchange.training_limits = limit_stragglers(plan.cohort, max(round.quorum, count_half(len(members))), started)
    exchange.delivery_limits = limit_stragglers(plan.cohort, count_half(len(exchange.planned)), started, LENIENCE)
    # After a server restart, resending the assignment makes each site repeat its reports.
    asked = [part.site for part in parts if part.verdict is Verdict.ASKED]
    exchange.ask(asked, now)
    assignment = build_assignment(fed, run, round, Phase.TRAIN)
    for site in asked:
        fed.sessions.send(site, assignment)
    decision = await fed.collector.collect(work, exchange)
    if await wait_for_required(fed, run, round, work, exchange.open_sites):
        return round  # the attempt goes on, because a site contributes to only one masked sum per round
    if decision.state is CollectionState.MISSED or lacks_required(fed, run, round, exchange.open_sites):
        reason = f"round {round.number}: {len(exchange.trained)} sites have trained, the quorum is {round.quorum}"
        return await _retry_exchange(fed, run, round, exchange, reason, spare=len(parts) - round.quorum)
    measured = await choose_settings(fed, run, round, dict(exchange.trained))
    if measured is None and not select_private_training(plan).trains(round.number):
        needed = count_outvoting(plan)
        reason = f"round {round.number}: the measurement needs valid statistics from {needed} sites"
        return await _retry_exchange(fed, run, round, exchange, reason, spare=len(parts) - needed)
    ends = min([exchange.ends, *(limit.ends for limit in exchange.training_limits)])
    silent = describe_timeout(plan.cohort, overdue=fed.clock.monotonic() >= ends)
    absent = dict.fromkeys(sorted(exchange.open_sites), silent)
    trained = [(site, report.num_examples, report.metrics) for site, report in exchange.trained.items()]
    with fed.blobs.pin() as pins:
        measured = measured or Measured()
        await pins.add((measured.state, measured.base))
        round = fed.gossip.close(
            run.id,
            round.number,
            trained=exchange.trained,
            delivered=exchange.counted,
            metrics=combine_training(fed, run, round.number, trained),
            absent=absent,
            merges=plan.gossip.topology == "leader",
            state_sha256=measured.state.sha256 if measured.state else None,
            base_sha256=measured.base.sha256 if measured.base else None,
        )
    for site in absent:
        fed.metrics.count_absent(site)
        fed.sessions.send(site, Release(work, Outcome.LATE, f"round {round.number} has closed"))
    departed = list_departed(fed, Work(run.id, round.number, Phase.MIX))
    for site in departed:
        fed.sessions.send(site, Release(work, Outcome.COUNTED))
    summary = f"{len(exchange.counted)} of {len(exchange.planned)} deliveries between sites succeeded"
    summary += format_list("; absent: ", sorted(absent)) + format_list("; left: ", sorted(departed))
    fed.feed.publish("round_closed", run=run.id, round=round.number, detail=summary)
    return round


async def _retry_exchange(
    fed: Federation, run: Run, round: Round, exchange: ExchangeCollection, reason: str, *, spare: int
) -> Round:
    reason += describe_absent(fed, round)
    fail_attempt(fed, round, reason)
    shortfall = diagnose(fed, list_training_parts(fed, round), exchange.open_sites, spare=spare)
    return await retry_attempt(fed, run, round, reason, shortfall)


async def mix_models(fed: Federation, run: Run, round: Round) -> Round:
    """Have each site mix its model with those it received, then finish the round or open the global merge."""
    work = Work(run.id, round.number, Phase.MIX)
    parts = fed.participations.in_phase(run.id, round.number, Phase.MIX)
    collection = await collect_responses(fed, run, round, work, parts)
    if await wait_for_required(fed, run, round, work, collection.open_sites):
        return round
    mixed = [
        part
        for part in fed.participations.in_phase(run.id, round.number, Phase.MIX)
        if part.verdict is Verdict.ACCEPTED
    ]
    outcome = combine_metrics(fed, run, round.number, mixed)
    metrics, gossip = outcome.metrics, run.plan.gossip
    if gossip is not None and gossip.topology == "cyclic":
        # One site evaluates in each round. It can only call a global merge, after which all sites evaluate.
        value = metrics.get(run.plan.evaluation.metric)
        step, reached = None, value is not None and run.plan.evaluation.reached(value)
    else:
        step = _judge(fed, run, round, Phase.MIX, outcome, mixed)
        reached = step is not None and has_reached_target(run.plan, step.selection)
    # With masked mixing, sites reveal only averaged models, so a merge needs at least one completed mix.
    merges = gossip is not None and gossip.unites and (gossip.mixing != "masked" or fed.gossip.has_mixed(run.id))
    if merges and (reached or round.number >= run.plan.rounds):
        if not mixed:
            reason = "no site is left for the global merge of the gossip models; resume the run when sites reconnect"
            await _wait_for_members(fed, run, round, Phase.MIX, collection.open_sites, reason)
            return round  # still closed, so mixing is requested again
        return fed.gossip.open_merge(
            run.id, round.number, list_assigned(fed, run, round, Phase.MIX) - collection.open_sites
        )
    selection = _record_selection(fed, run, round, step)
    # Unanswered work stays assigned.
    round = fed.gossip.finish(run.id, round.number, Phase.MIX, metrics, selection=selection, pooled=outcome.pooled)
    summary = f"{len(mixed)} sites have {len({part.sha256 for part in mixed} - {None})} different models"
    _finish_round(
        fed,
        run,
        round,
        summary + format_list("; still mixing their neighbours' models: ", sorted(collection.open_sites)),
    )
    _require_mixing(fed, run, round.number)
    return round


def _require_mixing(fed: Federation, run: Run, number: int) -> None:
    """Pause a run whose sites spend their budgets alone. Losing a site may cost one round without mixing."""
    plan = run.plan
    if plan.gossip is None or plan.gossip.mixing not in ("masked", "clipped"):
        return
    if not select_private_training(plan).first_training_round < number < plan.rounds:
        return
    if fed.gossip.has_mixed(run.id, since=number - 1):
        return
    if any(review.has_budget for review in list_reviews(fed, run.id).values()):
        reason = f"no site received enough models to mix in rounds {number - 1} and {number}"
        pause_run(fed, run, f"{reason}; check the sites' logs and [peers], and then resume the run")


async def merge_models(fed: Federation, run: Run, round: Round) -> Round:
    """Run the global merge, retrying with a new election until the remaining members hold the same model."""
    plan, work = run.plan, Work(run.id, round.number, Phase.UNITE)
    while True:
        members, now = list_assigned(fed, run, round, Phase.UNITE), fed.clock.monotonic()
        ends = now + (plan.cohort.round_seconds or float("inf"))
        merge = MergeCollection(
            members,
            list_leader_candidates(fed, run, round),
            plan.seed,
            round.number,
            round.attempt,
            plan.cohort.deadline_seconds,
            ends,
        )
        # The leader receives and sends every model, which takes much longer than receiving the first ones.
        merge.upload_limits = limit_stragglers(plan.cohort, max(2, count_half(len(members))), now, LENIENCE)
        merge.adoption_limits = limit_stragglers(plan.cohort, max(2, round.quorum, count_half(len(members))), now)
        merge.ask(members, now)
        assignment = build_assignment(fed, run, round, Phase.UNITE)
        for site in sorted(members):
            fed.sessions.send(site, assignment)
        decision = await fed.collector.collect(work, merge, turn=partial(_request_resends, fed, run, work, merge))
        if await wait_for_required(fed, run, round, work, decision.silent):
            continue
        if decision.state is CollectionState.MET:
            break
        remaining = merge.remaining(fed.clock.monotonic())
        lost = format_list("without ", sorted(members - remaining))
        if not remaining:
            remaining = list_assigned(fed, run, round, Phase.TRAIN)
            round = fed.gossip.open_merge(run.id, round.number, remaining)
            reason = f"the global merge cannot finish {lost}; resume the run when more sites reconnect"
            await _wait_for_members(fed, run, round, Phase.UNITE, remaining - merge.connected, reason)
            continue
        fed.feed.publish(
            "models_called",  # event name for a new merge attempt
            run=run.id,
            round=round.number,
            detail=f"merge led by {merge.leader} failed; retrying {lost}",
        )
        round = fed.gossip.open_merge(run.id, round.number, remaining)
    agreed = merge.agreed
    answers = list_answers(fed, work, agreed)
    absent = dict.fromkeys(members - agreed.keys(), "no answer in time")
    absent |= dict.fromkeys(
        merge.adopted.keys() - agreed.keys(), "the site reported a different model after the global merge"
    )
    outcome = combine_metrics(fed, run, round.number, answers)
    selection = _record_selection(fed, run, round, _judge(fed, run, round, Phase.UNITE, outcome, answers))
    round = fed.gossip.finish(
        run.id, round.number, Phase.UNITE, outcome.metrics, absent, agreed, selection, outcome.pooled
    )
    (sha256,) = {report.model_sha256 for report in agreed.values()}
    _finish_round(fed, run, round, f"{len(agreed)} sites have the same model {sha256[:12]}, merged by {merge.leader}")
    return round


async def _wait_for_members(
    fed: Federation, run: Run, round: Round, phase: Phase, silent: frozenset[str], reason: str
) -> None:
    """Wait before asking the members again. If no retry is left, pause the run, because their models are not lost."""
    parts = fed.participations.in_phase(run.id, round.number, phase)
    shortfall = diagnose(fed, parts, silent, spare=len(parts))
    if not await wait_to_retry(fed, run, round, shortfall, fallback=reason):
        pause_run(fed, run, reason)
    for part in parts:
        if part.verdict is Verdict.REFUSED and part.site in shortfall.temporary:
            fed.participations.settle(Work(run.id, round.number, phase), part.site, Verdict.ASKED)


def _request_resends(fed: Federation, run: Run, work: Work, merge: MergeCollection) -> None:
    """Ask senders to resend the models that did not arrive."""
    for sender, receiver in merge.lost(fed.clock.monotonic(), fed.available(run.plan.task, peers=True)):
        fed.sessions.send(sender, Delivery(work, merge.attempt, sender, receiver))


def _judge(
    fed: Federation, run: Run, round: Round, phase: Phase, outcome: EvaluationOutcome, answers: Sequence[Participation]
) -> SelectionStep | None:
    """Return what the metrics of a phase mean for the target, or None if the sites did not evaluate."""
    plan = run.plan
    if plan.evaluation.metric not in outcome.metrics and not plan.evaluation.due(round.number, plan.rounds):
        return None
    parts = fed.participations.in_phase(run.id, round.number, phase)
    return judge_evaluation(fed, run, round, outcome.score, parts, answered={part.site for part in answers})


def _record_selection(fed: Federation, run: Run, round: Round, step: SelectionStep | None) -> str:
    """Record a step's notices, and return the state to store with the round."""
    for notice in step.notices if step else ():
        record_notice(fed, run.id, notice, round.number)
    return (step.selection if step else load_selection(fed, run)).to_json()


def _finish_round(fed: Federation, run: Run, round: Round, detail: str) -> None:
    """Release the sites from a finished round and publish its result."""
    fed.inbox.forget_round(run.id, round.number)  # relayed messages that were never fetched
    mixing = fed.participations.list_since(Work(run.id, round.number, Phase.MIX), verdict=Verdict.ASKED)
    trained = {part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)}
    for site in trained - {part.site for _, part in mixing}:
        fed.sessions.send(site, Release(Work(run.id, round.number, Phase.TRAIN), Outcome.COUNTED))
    fed.feed.publish("round_evaluated", run=run.id, round=round.number, metrics=round.evaluation_metrics, detail=detail)


def combine_metrics(fed: Federation, run: Run, number: int, answers: Sequence[Participation]) -> EvaluationOutcome:
    """Combine the reports, and record the notices. A site that did not evaluate still reports how far it moved."""
    plan = run.plan
    has_planned_noise = plan.evaluation.privacy is not None and any(part.num_examples for part in answers)
    if has_planned_noise or any(part.privacy_json for part in answers):
        return _combine_private(fed, run, number, answers)
    reports = [(part.site, part.num_examples, part.metrics) for part in answers]
    metrics = combine_evaluation(fed, run, number, reports, least_weight=1)
    score = score_reports(plan, number, metrics, [(site, count or 1, values) for site, count, values in reports])
    sizes = {site: count for site, count, _ in reports if count}
    return EvaluationOutcome(metrics, score, assess_gains(plan, sizes, {one.site: one.counts for one in answers}), ())


def list_answers(fed: Federation, work: Work, reports: Mapping[str, Evaluation]) -> list[Participation]:
    """Return the participations as they will be once these reports are stored."""
    parts = {part.site: part for part in fed.participations.in_phase(work.run, work.round, work.phase)}
    return [
        replace(
            parts[site],
            num_examples=one.num_examples,
            metrics=one.metrics,
            counts=one.counts,
            privacy_json=one.privacy_json,
        )
        for site, one in reports.items()
    ]


def _combine_private(fed: Federation, run: Run, number: int, answers: Sequence[Participation]) -> EvaluationOutcome:
    evaluations, distances = [], []
    for part in answers:
        metrics = dict(part.metrics)
        if CONSENSUS_DISTANCE in metrics:
            distances.append((1, {CONSENSUS_DISTANCE: metrics.pop(CONSENSUS_DISTANCE)}))
        evaluations.append(replace(part, metrics=metrics))
    outcome = combine_answers(fed, run, number, evaluations)
    for notice in (*outcome.notices, *check_bounds(run.plan, outcome.metrics)):
        record_notice(fed, run.id, notice, number)
    pooled = name_classes(outcome.pooled, fed.studies.find_labels(run.id))
    return replace(outcome, metrics=outcome.metrics | aggregate_metrics(run.plan, distances), pooled=pooled)
