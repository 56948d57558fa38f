"""One step of a run: the rule judges a round's updates, and what it makes of them becomes the next model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from ...aggregators.aggregator import Aggregator
from ...aggregators.buffers import choose_buffer_combination
from ...aggregators.compute.workers import Workers
from ...aggregators.decision import Decision
from ...modelfile import ModelFile
from ..optimizers import ServerOptimizer
from .combine import StepFiles, step_model
from .selection import RoundInput, apply_rule, gather_rule_input
from .update_file import UpdateFile


@dataclass(frozen=True, slots=True)
class PreviousStates:
    """What the last round has left: the server optimizer's state and the aggregator's, where they keep one."""

    optimizer: Path | None = None
    aggregator: Path | None = None


@dataclass(frozen=True, slots=True)
class StepResult:
    """What the rule was shown, what it decided, and the files that came of it."""

    hearing: RoundInput
    decision: Decision
    step: StepFiles


def run_aggregation_step(
    model: ModelFile,
    updates: Mapping[str, UpdateFile],
    num_examples: Mapping[str, int],
    aggregator: Aggregator,
    optimizer: ServerOptimizer,
    before: PreviousStates,
    scratch: Callable[[str], Path],
    *,
    seed: int,
    num_worthless: int = 0,
    reference_site: str | None = None,
    buffers: Literal["average", "local"] = "average",
    discounts: Mapping[str, float] | None = None,
    workers: Workers | None = None,
) -> StepResult:
    """Judge the updates, combine them and write the next model.

    Args:
        model: the model the updates started from.
        updates: the round's, by site.
        num_examples: what each rests on, by site.
        aggregator: the rule.
        optimizer: the server optimizer.
        before: states after the round before; none in the first.
        scratch: where a file of a given name may appear; no file of ``before``.
        seed: for what the rule draws.
        num_worthless: how many more updates came that were refused.
        reference_site: whose update the others are measured by, if the rule wants one.
        buffers: what becomes of floating buffers.
        discounts: what each update is multiplied by before the rule looks, by site.
        workers: who computes; None for threads of this process.

    Raises:
        FoedusError: as ``Aggregator.decide`` and ``step_model``; no file is left.
    """
    hearing = gather_rule_input(aggregator, updates, reference_site, before.aggregator, scratch("aggregator"))
    heard = hearing.updates
    counts = [num_examples[site] for site in heard]
    decision = apply_rule(aggregator, hearing, counts, num_worthless, seed, workers, discounts=discounts)
    step = step_model(
        model,
        list(heard.values()),
        decision.combination,
        optimizer,
        before.optimizer,
        out=scratch("model"),
        state_out=scratch("state"),
        reference=hearing.reference,
        aggregate_out=scratch("aggregator") if aggregator.rule.reference == "optional" else None,
        beside=choose_buffer_combination(aggregator, decision, len(heard)),
        buffers=buffers,
        workers=workers,
    )
    if hearing.state is not None:
        step = replace(step, aggregator_state=hearing.state)
    return StepResult(hearing, decision, step)
