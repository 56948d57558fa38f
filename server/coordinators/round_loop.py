"""A round of any run: it is opened, then goes from state to state, each recorded before the next begins.

So a server killed anywhere finishes the same round with what it already has, and ends in the same model, byte for byte.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias

from ..federation import Federation
from ..gossip.coordinator import exchange_models, merge_models, mix_models
from ..rounds.evaluation import evaluate_model, evaluates_in_background
from ..storage.records import Round, RoundState, Run, with_protection
from .asynchronous import evaluate_last, fill_buffer
from .opening import open_round, reopen_round
from .secure import collect_masked_updates
from .secure_async import aggregate_ready_sites
from .synchronous import collect_updates, commit_model

Step: TypeAlias = Callable[[Federation, Run, Round], Awaitable[Round]]


@dataclass(frozen=True, slots=True)
class Coordinator:
    """What is done with a round in each of its states; each step leaves it in a later one.

    Attributes:
        collect: waits for what sites have trained, and fixes what of it counts.
        combine: has it made into the next model, or into each site's own.
        evaluate: finds what that is worth, where it is not known yet.
    """

    collect: Step
    combine: Step
    evaluate: Step


SYNCHRONOUS = Coordinator(collect_updates, commit_model, evaluate_model)
SECURE = Coordinator(collect_masked_updates, commit_model, evaluate_model)
ASYNCHRONOUS = Coordinator(fill_buffer, commit_model, evaluate_last)
SECURE_ASYNCHRONOUS = Coordinator(aggregate_ready_sites, commit_model, evaluate_last)
GOSSIP = Coordinator(exchange_models, mix_models, merge_models)


def select_coordinator(run: Run) -> Coordinator:
    """Whoever leads the rounds of a run."""
    match run.plan.coordinator:
        case "synchronous":
            return SYNCHRONOUS if run.plan.protection == "none" else SECURE
        case "asynchronous":
            return ASYNCHRONOUS if run.plan.protection == "none" else SECURE_ASYNCHRONOUS
        case "gossip":
            return GOSSIP


async def run_round(fed: Federation, run: Run) -> Round:
    """Advance the run by one model, taking up an unfinished round where it was left.

    Returns:
        The round; where it is spent, no model came of it, and the next starts from the same one.

    Raises:
        RoundFailed: no model came of it; the run's model stands and the round may be tried again.
    """
    round = fed.rounds.last(run.id)
    if round is None or round.state in (RoundState.EVALUATED, RoundState.SPENT) or evaluates_in_background(run, round):
        round = await open_round(fed, run, round)
    elif round.state is RoundState.COLLECTING and round.reason:
        round = await reopen_round(fed, run, round)
    run = with_protection(run, round.protection)
    coordinator = select_coordinator(run)
    for state, phase, step in (
        (RoundState.COLLECTING, "collect", coordinator.collect),
        (RoundState.CLOSED, "aggregate", coordinator.combine),
        (RoundState.COMMITTED, "evaluate", coordinator.evaluate),
    ):
        if round.state is state:
            begun = fed.clock.monotonic()
            round = await step(fed, run, round)
            fed.metrics.record_phase(phase, fed.clock.monotonic() - begun)
    return round
