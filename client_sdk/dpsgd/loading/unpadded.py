"""Evaluation batches for a run with DP-SGD, in which each example looks as it does when collated alone.

DP-SGD never pads an example to the length of another, so a model without an attention mask has not learnt to ignore
such padding. Evaluation therefore keeps the examples' order, and starts a new batch wherever their shape changes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor

from ....core.logs import log_event
from ....metrics.layout import Counts
from ....metrics.predictions import CountedMetrics
from ...task import Measurement
from ...training.batch_types import batch_leaves
from ...training.loading import Batches, Collate, collate_copies
from .sampling import concatenate, group_by_shape

log = logging.getLogger(__name__)

_NEEDS_TWO = (ValueError, IndexError, RuntimeError, TypeError)  # what a bare squeeze() causes on a batch of one


def evaluate_unpadded(batches: Batches, evaluate: Callable[[Batches], Measurement]) -> Measurement:
    """Call ``evaluate`` on the examples of ``batches`` in their order, with no padding between examples."""
    if batches.order is not None and batches.order.is_stream and batches.order.batched:
        return evaluate(batches)  # the dataset yields whole batches
    settings = {field.name: getattr(batches, field.name) for field in fields(Batches)}
    try:
        return evaluate(_UnpaddedBatches(**settings))
    except _NEEDS_TWO as error:
        cause = error
    padded = evaluate(batches)  # raises if single examples were not the cause
    try:
        # Repeating every example changes no mean, but it does change a count.
        twice, thrice = (evaluate(_UnpaddedBatches(**settings, copies=copies)) for copies in (2, 3))
        if all(_is_close(value, thrice.metrics.get(name, math.nan)) for name, value in twice.metrics.items()):
            return _halve_counts(twice)
    except _NEEDS_TWO as error:
        cause = error
    hint = "DP-SGD trains without padding; make the loss and the metrics accept a batch of one example"
    log_event(log, "evaluation_padded", logging.WARNING, cause, hint=hint)
    return padded


def _halve_counts(twice: Measurement) -> Measurement:
    """Make each example count once in the pooled metrics, after an evaluation on two copies of it."""
    if not isinstance(metrics := twice.metrics, CountedMetrics):
        return twice
    counts = Counts(metrics.layout, metrics.count(metrics.layout) // 2)
    return replace(twice, metrics=CountedMetrics(metrics, metrics.layout, [counts]))


@dataclass(frozen=True, slots=True)
class _UnpaddedBatches(Batches):
    """Batches that are divided wherever consecutive examples differ in shape. Each holds ``copies`` of its examples."""

    copies: int = 1

    def __len__(self) -> int:
        return sum(1 for _ in replace(self, device=torch.device("cpu")).with_sizes())

    def with_sizes(self) -> Iterator[tuple[Any, int]]:
        settings = {field.name: getattr(self, field.name) for field in fields(Batches)}
        divide = partial(_collate_unpadded, self.collate, self.copies)
        for parts, _ in Batches(**settings | {"collate": divide, "batched_reads": "never"}).with_sizes():
            for batch, size in parts:
                self.check()
                yield batch, size


def _collate_unpadded(collate: Collate, copies: int, examples: Sequence[Any]) -> list[tuple[Any, int]]:
    pairs = [(example, collate_copies(collate, [example])) for example in examples]
    parts = []
    for _, group in groupby(pairs, key=lambda pair: _list_shapes(pair[1])):
        members, singles = zip(*group, strict=True)
        batch = collate_copies(collate, members * copies)
        if _changes_values(batch, singles * copies):  # as mixup does, or scaling by the batch's mean
            parts += [(concatenate([single] * copies), 1) for single in singles]
        else:
            parts.append((batch, len(members)))
    return parts


def _list_shapes(single: Any) -> Hashable:
    return tuple(getattr(leaf, "shape", None) for leaf in batch_leaves(single))


def _changes_values(batch: Any, singles: Sequence[Any]) -> bool:
    if len(singles) == 1 or len(group_by_shape(singles)) > 1:
        return False
    pairs = zip(batch_leaves(batch), batch_leaves(concatenate(singles)), strict=False)
    return any(
        isinstance(ours, Tensor)
        and isinstance(alone, Tensor)
        and (ours.shape, ours.dtype) == (alone.shape, alone.dtype)
        and not torch.allclose(ours, alone, equal_nan=True)
        for ours, alone in pairs
    )


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=1e-3, abs_tol=1e-6) or (math.isnan(first) and math.isnan(second))
