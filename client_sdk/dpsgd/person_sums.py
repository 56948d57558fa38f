"""Add up the gradients of each person's examples, in an order that depends on that person alone.

Terms that nearly cancel leave a rounding error, which a server could make as large as the clip norm. The order in which
passes deliver a person's examples depends on other records, so gradients wait here until their turn has come.

Shape suffixes: B examples, G people in a group, P the shape of a parameter.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..training.schedule import Indices
from .gradients.per_sample_gradients import DenseGradient, PerSampleGradient, list_factors, replace_factors

SMALL_VALUES = 1 << 14  # the gradient of a parameter up to this size is materialised for every example
_RUN_BYTES = 1 << 18  # of the factors of consecutive examples that one product adds up


class _Example(NamedTuple):
    """An example's gradient. ``form`` is equal for gradients whose factors can be concatenated."""

    position: int
    gradient: PerSampleGradient
    factors: Sequence[Tensor]
    form: Hashable


@dataclass(slots=True)
class _Queue:
    """The waiting gradients of one parameter: small ones by pass, with their positions, and large ones by example."""

    passes: list[tuple[Indices, Tensor]] = field(default_factory=list)
    examples: list[_Example] = field(default_factory=list)


class PersonSums:
    """The mean gradients of a group of people. A *position* numbers the group's examples, person by person.

    Args:
        counts: The number of each person's examples.
        num_rows: The rows of the result. It must not depend on the sample, since kernels could round differently.
        sizes: The number of values of each parameter.
    """

    def __init__(self, counts: Sequence[int], num_rows: int, sizes: Mapping[str, int]) -> None:
        self._num_rows, self._sizes = num_rows, sizes
        self._rows = np.repeat(np.arange(len(counts)), np.array(counts, np.int64))
        self._shares = 1 / np.array(counts)[self._rows]
        self._queues: dict[str, _Queue] = {}
        self._sums: dict[str, Tensor] = {}

    def hold(self, gradients: Mapping[str, PerSampleGradient], slots: Indices, positions: Indices) -> None:
        """Keep the gradients in some slots of a pass. Nothing is kept if memory runs out, as the pass is repeated."""
        held = {name: self._select(name, gradient, slots, positions) for name, gradient in gradients.items()}
        for name, queue in held.items():
            waiting = self._queues.setdefault(name, _Queue())
            waiting.passes += queue.passes
            waiting.examples += queue.examples

    def add_before(self, end: int) -> None:
        """Add the gradients before a position. All that will ever arrive must be there."""
        for name, queue in self._queues.items():
            if queue.passes:
                self._add_passes(name, queue, end)
            if queue.examples:
                self._add_examples(name, queue, end)

    def finish(self) -> dict[str, PerSampleGradient]:
        """Return the mean gradients, with one row per person."""
        self.add_before(len(self._rows))
        return {name: DenseGradient(means_GP) for name, means_GP in self._sums.items()}

    def _select(self, name: str, gradient: PerSampleGradient, slots: Indices, positions: Indices) -> _Queue:
        is_small = self._sizes.get(name, 0) <= SMALL_VALUES
        factors = [gradient.materialise()] if is_small else list_factors(gradient)
        slots_B = torch.from_numpy(slots).to(factors[0].device, non_blocking=True)
        factors = [factor.index_select(0, slots_B) for factor in factors]
        if is_small:
            shared_BP = factors[0] * self._read_shares(positions, factors[0]).view(-1, *[1] * (factors[0].dim() - 1))
            return _Queue(passes=[(positions, shared_BP)])
        form = type(gradient), *((factor.shape[1:], factor.dtype) for factor in factors)
        template = replace_factors(gradient, iter(factors))
        rows = zip(positions.tolist(), zip(*(torch.split(factor, 1) for factor in factors), strict=True), strict=True)
        return _Queue(examples=[_Example(position, template, own, form) for position, own in rows])

    def _add_passes(self, name: str, queue: _Queue, end: int) -> None:
        positions = np.concatenate([positions for positions, _ in queue.passes])
        order = np.argsort(positions)
        ready, waiting = np.split(order, [np.searchsorted(positions[order], end)])
        if len(ready):
            shared_BP = torch.cat([shared for _, shared in queue.passes])
            rows_B = torch.from_numpy(self._rows[positions[ready]]).to(shared_BP.device, non_blocking=True)
            self._find_sums(name, shared_BP[0]).index_add_(0, rows_B, shared_BP[ready])  # in order, on a CPU
            queue.passes = [(positions[waiting], shared_BP[waiting])] if len(waiting) else []

    def _add_examples(self, name: str, queue: _Queue, end: int) -> None:
        """One product per run of a person's examples takes less time than one per example."""
        examples = sorted(queue.examples, key=lambda example: example.position)
        start = 0
        for place, example in enumerate(examples):
            if example.position >= end:
                break
            following = examples[place + 1] if place + 1 < len(examples) else None
            is_full = (place + 1 - start) * sum(factor.nbytes for factor in example.factors) >= _RUN_BYTES
            may_go_on = end < len(self._rows) and self._rows[end] == self._rows[example.position]
            if may_go_on and not is_full and (following is None or following.position >= end):
                break
            is_last = following is None or self._rows[following.position] != self._rows[example.position]
            if is_full or is_last or (following and following.form != example.form):
                self._add_run(name, examples[start : place + 1])
                start = place + 1
        queue.examples = examples[start:]

    def _add_run(self, name: str, run: Sequence[_Example]) -> None:
        factors = [torch.cat(parts) for parts in zip(*(example.factors for example in run), strict=True)]
        shares_B = self._read_shares(np.array([example.position for example in run]), factors[-1])
        own_P = replace_factors(run[0].gradient, iter(factors)).weighted_sum(shares_B)
        self._find_sums(name, own_P)[self._rows[run[0].position]].add_(own_P)

    def _read_shares(self, positions: Indices, like: Tensor) -> Tensor:
        return torch.from_numpy(self._shares[positions]).to(like.dtype).to(like.device, non_blocking=True)

    def _find_sums(self, name: str, like_P: Tensor) -> Tensor:
        if name not in self._sums:
            self._sums[name] = like_P.new_zeros(self._num_rows, *like_P.shape)
        return self._sums[name]
