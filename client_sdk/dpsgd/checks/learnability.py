"""Refuse a loss that needs several examples, from which DP-SGD cannot learn.

A gradient that is zero on synthetic examples proves nothing, since their values may be masked or invalid. A refusal
needs evidence: the examples give a gradient as a batch, but not alone. The passes run without autocast, whose rounding
errors would pass for a gradient.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from ....core.logs import log_event
from ....errors import CannotLearn
from ...training.batch_types import batch_leaves
from ..loss.losses import UnsupportedLoss
from .doubts import note_doubts
from .faults import explain_machine_fault, is_machine_error
from .passes import SEE_TRACEBACK, Pass, Passes, read_templates, refuse
from .probe import unrepeatable_error
from .synthetic import FILLS, Fill, Source, Template

log = logging.getLogger(__name__)

GUARD_MEANS = "write a mean over a part of the batch as (errors * mask).sum() / mask.sum().clamp(min=1)"

_NEEDS_OTHERS = "some synthetic examples have a finite gradient only beside other examples"
_NUM_SINGLES, _BATCH_SIZE = 8, 6
_NEGLIGIBLE = 1e-3  # above rounding errors, and above the effect of an epsilon in a logarithm


def require_learnable(passes: Passes) -> None:
    """Check on synthetic examples that the loss of one example has a gradient.

    Raises:
        CannotLearn: DP-SGD would train on noise alone, or ignore a kind of example. The message is a fixed text.
        ConfigError: the task keeps state that DP-SGD cannot restore.
    """
    obstacles = []
    for template in read_templates(passes.data, passes.runner.any):
        obstacle = _find_obstacle(passes, template)
        if passes.runner.any(obstacle is None) or obstacle is None:
            return  # one malformed record must not decide, so every schema has to fail
        obstacles.append(obstacle)
    raise obstacles[0]


@dataclass(slots=True)
class _Evidence:
    """The passes on the synthetic examples of one source.

    Attributes:
        learns: Single examples give different gradients.
        needs_batch: Batches give different gradients, but their examples alone do not.
    """

    singles: list[Pass] = field(default_factory=list)
    learns: bool = False
    needs_batch: bool = False


def _find_obstacle(passes: Passes, template: Template) -> CannotLearn | None:
    """Return the reason why examples like this one teach the model nothing, if there is evidence of one."""
    for source in template.list_sources():
        evidence = _gather_evidence(passes, source)
        if evidence.learns:
            return _check_dropped(passes, source)
        if evidence.needs_batch:
            return _explain_singles(evidence.singles)
    return None


def _check_dropped(passes: Passes, source: Source) -> CannotLearn | None:
    """Look for examples that count as zero, although they teach the model something in a batch."""
    if passes.losses.example_losses is not None:  # the task declares that its examples are independent
        return None
    fills: tuple[Fill, ...] = ("binary", "unit")  # the second has no zeros among its real numbers
    for fill in fills:
        run = partial(_run, passes, source, fill)
        singles = [run([seed]) for seed in range(_NUM_SINGLES)]
        if sum(one.sketch is None for one in singles) == 1:  # the comparison below needs two
            singles += [run([seed]) for seed in range(_NUM_SINGLES, 2 * _NUM_SINGLES)]
        usable = [seed for seed, one in enumerate(singles) if one.sketch is not None]
        dropped = [seed for seed, one in enumerate(singles) if one.sketch is None]
        if not dropped:
            return None
        if not usable:
            continue
        # An invalid example also breaks its pair. Pairs with an example that teaches nothing have equal gradients.
        pairs = {seed: run([usable[0], seed]) for seed in dropped}
        pairs = {seed: pair for seed, pair in pairs.items() if pair.sketch is not None}
        if _measure_spread([*pairs.values()]) <= _NEGLIGIBLE * _measure_norm([*pairs.values()]):
            continue
        # A real number may never be zero, as a sample weight is not.
        is_proven = any(_run(passes, source, "unit", [seed]).sketch is None for seed in range(_NUM_SINGLES))
        may_be_unreal = _may_be_unreal(passes, partial(source.make_batch, fill, [min(pairs)]))
        if is_proven and not passes.runner.any(may_be_unreal):
            return CannotLearn(f"DP-SGD would ignore a part of the records: {_NEEDS_OTHERS}", hint=GUARD_MEANS)
        reason = f"{_NEEDS_OTHERS}, and DP-SGD counts such records as zero"
        note_doubts(f"{reason} ({GUARD_MEANS})")
        if log.hasHandlers():  # a script that calls simulate() gets a notice
            log_event(log, "dp_sgd_may_drop_examples", logging.WARNING, reason=reason, hint=GUARD_MEANS)
        break
    return None


def _may_be_unreal(passes: Passes, load: Callable[[], Any]) -> bool:
    """Return whether an example may fail for a zero that no record has: a length, a divisor or a whole mask."""
    outcome = passes.run(load, exact=True, trace=True)
    if outcome.error or outcome.reads.branched or outcome.reads.exported or math.isinf(outcome.loss):
        return True
    return any(isinstance(leaf, Tensor) and leaf.numel() > 1 and not leaf.any() for leaf in batch_leaves(load()))


def _run(passes: Passes, source: Source, fill: Fill, seeds: Sequence[int]) -> Pass:
    return passes.run(partial(source.make_batch, fill, seeds), len(seeds), exact=True)


def _gather_evidence(passes: Passes, source: Source) -> _Evidence:
    evidence = _Evidence()
    for fill in FILLS:
        run = partial(_run, passes, source, fill)
        singles: list[Pass] = []
        for seed in range(_NUM_SINGLES):
            singles.append(run([seed]))
            if _measure_spread(singles) > _NEGLIGIBLE * max(1, _measure_norm(singles)):
                usable = next(number for number, one in enumerate(singles) if one.sketch is not None)
                if passes.runner.any(_differ(singles[usable].loss, run([usable]).loss)):
                    raise unrepeatable_error()
                return _Evidence(learns=True)
        evidence.singles += singles
        # Differences are compared, because a weight penalty adds the same gradient to every pass.
        batches = [run(range(_BATCH_SIZE)), run(range(_NUM_SINGLES - _BATCH_SIZE, _NUM_SINGLES))]
        if (signal := _measure_spread(batches)) > _NEGLIGIBLE * _measure_norm(batches):
            if _measure_spread(singles) > _NEGLIGIBLE * signal:
                return _Evidence(learns=True)
            evidence.needs_batch = True
    return evidence


def _measure_spread(passes: Sequence[Pass]) -> float:
    """Return the largest distance of a finite gradient from the first one."""
    sketches = [one.sketch for one in passes if one.sketch is not None]
    return max((float((sketch.double() - sketches[0]).norm()) for sketch in sketches), default=0.0)


def _measure_norm(passes: Sequence[Pass]) -> float:
    return max((float(one.sketch.double().norm()) for one in passes if one.sketch is not None), default=0.0)


def _differ(before: float, after: float) -> bool:
    return abs(before - after) > 0.01 * max(abs(before), abs(after)) + 1e-6


def _explain_singles(singles: Sequence[Pass]) -> CannotLearn:
    errors = [one.error for one in singles if one.error]
    if len(errors) == len(singles):
        if isinstance(errors[0], UnsupportedLoss):
            return refuse(errors[0].summary, errors[0].hint, errors[0])
        if is_machine_error(errors[0]):
            return explain_machine_fault(errors[0])
        cause = "the model or the loss raises on a single example, and works only on batches"
        return refuse(cause, SEE_TRACEBACK, errors[0])
    finite = any(one.sketch is not None or one.is_detached for one in singles)
    return refuse(
        f"the loss compares the examples of a batch, and its gradient on one example is {'zero' if finite else 'NaN'}",
        "use a loss that is defined on one example: a discrete-time hazard or Weibull likelihood instead of Cox's, "
        "or examples that hold their own negatives instead of in-batch ones",
    )
