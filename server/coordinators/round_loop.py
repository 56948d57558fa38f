"""The round loop, shared by synchronous, asynchronous and gossip runs.

    open -> COLLECTING -collect-> CLOSED -combine-> COMMITTED -evaluate-> EVALUATED

Each state is durable before the next step begins. A server that is killed at any point resumes the round with the
updates it already has, and produces a byte-identical model.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias

from ..federation import Federation
from ..rounds.evaluation import evaluate_model, evaluates_in_background
from ..rounds.shortening import keep_model
from ..storage.records import Round, RoundState, Run, with_opening_count, with_protection
from .asynchronous import evaluate_last, fill_buffer
from .evaluation_only import evaluate_submitted_model
from .gossip.coordinator import exchange_models, merge_models, mix_models
from .opening import open_round, reopen_round
from .ready_sites import aggregate_ready_sites
from .synchronous import collect_updates, commit_model

Step: TypeAlias = Callable[[Federation, Run, Round], Awaitable[Round]]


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
    round = fed.rounds.last(run.id)
    if (
        round is None
        or round.state in (RoundState.EVALUATED, RoundState.SPENT, RoundState.LOST)
        or evaluates_in_background(run, round)
    ):
        round = await open_round(fed, run, round)
    elif round.state is RoundState.COLLECTING and round.reason:  # the last attempt failed
        round = keep_model(fed, run, round) or await reopen_round(fed, run, round)
    run = with_protection(fed.runs.find(run.id), round.protection)  # it may have been amended during the wait
    coordinator = select_coordinator(run)
    for state, phase, step in (
        (RoundState.COLLECTING, "collect", coordinator.collect),
        (RoundState.CLOSED, "aggregate", coordinator.combine),
        (RoundState.COMMITTED, "evaluate", coordinator.evaluate),
    ):
        if round.state is state:
            await fed.runs.store.flush()
            started = fed.clock.monotonic()
            round = await step(fed, with_opening_count(run, round) if state is RoundState.CLOSED else run, round)
            if round.state is state and state is not RoundState.COMMITTED:  # the step must be retried
                break
            fed.metrics.record_phase(phase, fed.clock.monotonic() - started)
            fed.runs.set_reason(run.id, "")
    return round
