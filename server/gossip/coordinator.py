"""Gossip rounds: every site trains its own model, sends it to some others and mixes it with theirs.

The server says who takes part and writes down what has arrived. By that record all sites mix, so that their weights fit
together whatever was lost. It sees names, digests and metrics, and no model but the initial one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from ...aggregators.gossip.topology import build_graph
from ...errors import QuorumNotMet, RunStateError
from ...protos.messages import Delivery, Outcome, Phase, Release, Work
from ..collection import CollectionState
from ..federation import Federation
from ..rounds.assignments import build_assignment
from ..rounds.peers import list_assigned, list_departed, list_leader_candidates
from ..rounds.responses import collect_responses
from ..rounds.sampling import aggregate_metrics, weighted_mean
from ..rounds.summaries import format_list
from ..storage.records import Round, Run, Verdict
from .exchange import ExchangeCollection
from .global_merge import MergeCollection


async def exchange_models(fed: Federation, run: Run, round: Round) -> Round:
    """Have the members train and send, until all that can arrive has; fix which deliveries count."""
    plan, work = run.plan, Work(run.id, round.number, Phase.TRAIN)
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    members, now = [part.site for part in parts], fed.clock.monotonic()
    assert plan.gossip is not None  # noqa: S101  (its coordinator is this one)
    exchange = ExchangeCollection(
        build_graph(plan.gossip, members, plan.seed, round.number),
        round.attempt,
        round.quorum,
        plan.cohort.deadline_seconds,
        now + (plan.cohort.round_seconds or float("inf")),
    )
    # What a site has said to a server that was killed since, it says again when it is asked again.
    asked = [part.site for part in parts if part.verdict is Verdict.ASKED]
    exchange.ask(asked, now)
    order = build_assignment(fed, run, round, Phase.TRAIN)
    for site in asked:
        fed.sessions.send(site, order)
    decision = await fed.collector.collect(work, exchange)
    if decision.state is CollectionState.MISSED:
        reason = f"round {round.number}: {len(exchange.trained)} sites have trained, the quorum is {round.quorum}"
        fed.rounds.fail(run.id, round.number, reason)
        fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
        raise QuorumNotMet(reason)
    silent = f"nothing moved for {plan.cohort.deadline_seconds:g} s"
    absent = dict.fromkeys(sorted(exchange.open_sites), silent)
    trained = [(said.num_examples, said.metrics) for said in exchange.trained.values()]
    round = fed.gossip.close(
        run.id,
        round.number,
        trained=exchange.trained,
        delivered=exchange.counted,
        metrics=weighted_mean(trained, plan.aggregator.max_examples),
        absent=absent,
        unites=plan.gossip.topology == "leader",
    )
    for site in absent:
        fed.metrics.count_update(Verdict.ABSENT)
        fed.sessions.send(site, Release(work, Outcome.LATE, f"round {round.number} has closed"))
    gone = list_departed(fed, Work(run.id, round.number, Phase.MIX))
    for site in gone:
        fed.sessions.send(site, Release(work, Outcome.COUNTED))
    told = f"{len(exchange.counted)} of {len(exchange.planned)} deliveries"
    told += format_list("; absent: ", sorted(absent)) + format_list("; left: ", sorted(gone))
    fed.feed.publish("round_closed", run=run.id, round=round.number, detail=told)
    return round


async def mix_models(fed: Federation, run: Run, round: Round) -> Round:
    """Have every site mix its model with what has arrived, and say what came of it."""
    work = Work(run.id, round.number, Phase.MIX)
    parts = fed.participations.in_phase(run.id, round.number, Phase.MIX)
    collection, _ = await collect_responses(fed, run, round, work, parts, target=len(parts), quorum=0)
    mixed = [
        part
        for part in fed.participations.in_phase(run.id, round.number, Phase.MIX)
        if part.verdict is Verdict.ACCEPTED
    ]
    answers = [(part.num_examples, part.metrics) for part in mixed]
    metrics = _with_unmeasured(run, answers)
    value = metrics.get(run.plan.evaluation.metric)
    reached = value is not None and run.plan.evaluation.reached(value)
    gossip = run.plan.gossip
    # Where sites hide their models they give none but means, of which there may be none.
    unites = gossip is not None and gossip.unites and (gossip.mixing != "masked" or fed.gossip.has_mixed(run.id))
    if unites and (reached or round.number >= run.plan.rounds):
        if not mixed:
            raise _held(fed, run, "no site is left to make the models one; resume once some are back")
        return fed.gossip.open_merge(
            run.id, round.number, list_assigned(fed, run, round, Phase.MIX) - collection.open_sites
        )
    round = fed.gossip.finish(run.id, round.number, Phase.MIX, metrics)  # who has not answered is still asked
    told = f"{len(mixed)} sites have {len({part.sha256 for part in mixed} - {None})} different models"
    _end(fed, run, round, told + format_list("; yet to mix: ", sorted(collection.open_sites)))
    return round


async def merge_models(fed: Federation, run: Run, round: Round) -> Round:
    """Have one site after the other lead a merge of all models, until everybody who is left has the same."""
    plan, work = run.plan, Work(run.id, round.number, Phase.UNITE)
    while True:
        members, now = list_assigned(fed, run, round, Phase.UNITE), fed.clock.monotonic()
        ends = now + (plan.cohort.round_seconds or float("inf"))
        uniting = MergeCollection(
            members,
            list_leader_candidates(fed, run, round),
            plan.seed,
            round.number,
            round.attempt,
            plan.cohort.deadline_seconds,
            ends,
        )
        uniting.ask(members, now)
        order = build_assignment(fed, run, round, Phase.UNITE)
        for site in sorted(members):
            fed.sessions.send(site, order)
        decision = await fed.collector.collect(work, uniting, turn=partial(_send_again, fed, run, work, uniting))
        if decision.state is CollectionState.MET:
            break
        remaining = uniting.remaining(fed.clock.monotonic())
        lost = format_list("without ", sorted(members - remaining))
        if not remaining:
            fed.gossip.open_merge(run.id, round.number, list_assigned(fed, run, round, Phase.TRAIN))
            raise _held(fed, run, f"the sites' models could not be made one {lost}; resume once more of them are back")
        fed.feed.publish("models_called", run=run.id, round=round.number, detail=f"{uniting.leader} led; again {lost}")
        round = fed.gossip.open_merge(run.id, round.number, remaining)
    agreed = uniting.agreed
    answers = [(said.num_examples, said.metrics) for said in agreed.values()]
    absent = dict.fromkeys(members - agreed.keys(), "no answer in time")
    absent |= dict.fromkeys(uniting.adopted.keys() - agreed.keys(), "it says that it has another model")
    round = fed.gossip.finish(run.id, round.number, Phase.UNITE, _with_unmeasured(run, answers), absent, agreed)
    (sha256,) = {said.model_sha256 for said in agreed.values()}
    _end(fed, run, round, f"{len(agreed)} sites have the same model {sha256[:12]}, merged by {uniting.leader}")
    return round


def _held(fed: Federation, run: Run, reason: str) -> RunStateError:
    fed.hold(run.id, reason)
    return RunStateError(f"run {run.id} is held")


def _send_again(fed: Federation, run: Run, work: Work, uniting: MergeCollection) -> None:
    """Have models that were lost between sites sent once more."""
    for sender, receiver in uniting.lost(fed.clock.monotonic(), fed.available(run.plan.task, peers=True)):
        fed.sessions.send(sender, Delivery(work, uniting.attempt, sender, receiver))


def _with_unmeasured(run: Run, answers: Sequence[tuple[int, Mapping[str, float]]]) -> dict[str, float]:
    """Metrics of models that were not measured count as well: it is known how far mixing has moved them."""
    return aggregate_metrics(run.plan, [(num_examples or 1, metrics) for num_examples, metrics in answers])


def _end(fed: Federation, run: Run, round: Round, detail: str) -> None:
    """Tell the sites that they need keep nothing of a round any more, and everybody else what came of it."""
    fed.inbox.forget_round(run.id, round.number)  # parcels that nobody has fetched
    mixing = fed.participations.list_since(Work(run.id, round.number, Phase.MIX), verdict=Verdict.ASKED)
    trained = {part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)}
    for site in trained - {part.site for _, part in mixing}:
        fed.sessions.send(site, Release(Work(run.id, round.number, Phase.TRAIN), Outcome.COUNTED))
    fed.feed.publish("round_evaluated", run=run.id, round=round.number, metrics=round.evaluation_metrics, detail=detail)
