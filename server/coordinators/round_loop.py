"""The round loop, shared by synchronous, asynchronous and gossip runs.

    open -> COLLECTING -collect-> CLOSED -combine-> COMMITTED -evaluate-> EVALUATED

Each state is durable before the next step begins. A server that is killed at any point resumes the round with the
updates it already has, and produces a byte-identical model.

With ``rounds = 0``, the only round opens with the submitted model committed, and the cohort evaluates it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias

from ...errors import SiteVeto
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..rounds.evaluation import evaluate_model, evaluates_in_background, finish_evaluation
from ..rounds.evaluation_retries import retry_failures
from ..rounds.protection import get_protection
from ..rounds.responses import collect_responses
from ..rounds.retries import wait_to_retry
from ..rounds.selection_state import will_refuse
from ..rounds.shortening import keep_model
from ..rounds.shortfall import diagnose
from ..storage.records import Participation, Round, RoundState, Run, Verdict, with_opening_count
from .asynchronous import evaluate_last, fill_buffer
from .gossip.coordinator import exchange_models, merge_models, mix_models
from .opening import open_round, reopen_round
from .ready_sites import aggregate_ready_sites
from .synchronous import collect_updates, commit_model

Step: TypeAlias = Callable[[Federation, Run, Round], Awaitable[Round]]


async def evaluate_submitted_model(fed: Federation, run: Run, round: Round) -> Round:
    """Have the cohort evaluate the model, and wait for its quorum as a round of training would."""
    work = Work(run.id, round.number, Phase.EVALUATE)
    if not get_protection(fed, run.plan.evaluation.protection).is_pooling(work):
        await _collect(fed, run, round, work)
    return await finish_evaluation(fed, run, round)


async def _collect(fed: Federation, run: Run, round: Round, work: Work) -> None:
    while True:
        parts = _list_parts(fed, work)
        await collect_responses(fed, run, round, work, parts)
        await retry_failures(fed, run, round, work)
        parts = [part for part in _list_parts(fed, work) if run.plan.cohort.admits(part.site)]
        if sum(part.verdict is Verdict.ACCEPTED for part in parts) >= (run.plan.cohort.quorum or round.quorum):
            return
        awaited = [part for part in parts if _may_answer_later(part)]
        if not awaited:
            return
        silent = [part.site for part in awaited if part.verdict is Verdict.ASKED]
        shortfall = diagnose(fed, awaited, silent, spare=len(awaited))
        if not await wait_to_retry(fed, run, round, shortfall):
            return
        for part in awaited:
            if part.verdict is Verdict.REFUSED and fed.participations.find(work, part.site) == part:
                fed.participations.settle(work, part.site, Verdict.ASKED)


def _may_answer_later(part: Participation) -> bool:
    """Return whether a site is silent or refuses only for now, as outside its hours. Neither has charged its budget."""
    if part.verdict is Verdict.ASKED:
        return True
    return part.verdict is Verdict.REFUSED and part.code == SiteVeto.__name__ and not will_refuse(part)


def _list_parts(fed: Federation, work: Work) -> list[Participation]:
    return fed.participations.in_phase(work.run, work.round, work.phase)


@dataclass(frozen=True, slots=True)
class Coordinator:
    """The three steps of a round. Each returns the round in its new state.

    Attributes:
        collect: Send training assignments, wait for the updates and record which ones count. After a failed attempt,
            wait until a retry is due and return the round as it is, with a reason.
        combine: Aggregate the updates into the next model. In a gossip run, the sites mix their models.
        evaluate: Have the sites evaluate the new model. In a gossip run, perform the global merge.
    """

    collect: Step
    combine: Step
    evaluate: Step


SYNCHRONOUS = Coordinator(collect_updates, commit_model, evaluate_model)
ASYNCHRONOUS = Coordinator(fill_buffer, commit_model, evaluate_last)
SECURE_ASYNCHRONOUS = Coordinator(aggregate_ready_sites, commit_model, evaluate_last)
EVALUATION_ONLY = Coordinator(collect_updates, commit_model, evaluate_submitted_model)  # its round opens as COMMITTED
GOSSIP = Coordinator(exchange_models, mix_models, merge_models)


def select_coordinator(run: Run) -> Coordinator:
    """Return the plan's coordinator. Hidden updates wait at the sites, so they need another kind of buffer."""
    if not run.plan.trains:
        return EVALUATION_ONLY
    match run.plan.coordinator:
        case "synchronous":
            return SYNCHRONOUS
        case "asynchronous":
            return SECURE_ASYNCHRONOUS if run.plan.mode.hides_updates else ASYNCHRONOUS
        case "gossip":
            return GOSSIP


async def run_round(fed: Federation, run: Run) -> Round:
    """Run the next round, or resume an unfinished one, and return it.

    A round in state ``SPENT`` was aborted after unmasking. It has no model, so the next round starts from the same one.
    A round in state ``COLLECTING`` missed its quorum, and the next call retries it.

    Raises:
        RoundFailed: The round produced no model and cannot be retried. The global model is unchanged.
    """
    round, began = fed.rounds.last(run.id), fed.clock.now()
    if (
        round is None
        or round.state in (RoundState.EVALUATED, RoundState.SPENT, RoundState.LOST)
        or evaluates_in_background(run, round)
    ):
        round = await open_round(fed, run, round)
    elif round.state is RoundState.COLLECTING and round.reason:  # the last attempt failed
        round = keep_model(fed, run, round) or await reopen_round(fed, run, round)
    if round.number > 1:  # the wait for approvals is no part of the first round
        fed.activity.record_span(run.id, round.number, "waiting", began)
    run = fed.runs.find(run.id)  # it may have been amended during the wait
    coordinator = select_coordinator(run)
    for state, phase, step in (
        (RoundState.COLLECTING, "collect", coordinator.collect),
        (RoundState.CLOSED, "aggregate", coordinator.combine),
        (RoundState.COMMITTED, "evaluate", coordinator.evaluate),
    ):
        if round.state is state:
            await fed.runs.store.flush()
            started = fed.clock.monotonic()
            evaluates = state is RoundState.COMMITTED and coordinator is not GOSSIP
            with fed.activity.measure(run.id, round.number, "evaluation" if evaluates else "aggregation"):
                round = await step(fed, with_opening_count(run, round) if state is RoundState.CLOSED else run, round)
            if round.state is state and state is not RoundState.COMMITTED:  # the step must be retried
                break
            fed.metrics.record_phase(phase, fed.clock.monotonic() - started)
            fed.runs.set_reason(run.id, "")
    return round
