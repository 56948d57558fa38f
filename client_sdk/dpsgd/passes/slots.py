"""Assign examples to the slots of passes, so that no example's rounding depends on the others.

Kernels may round the rows of a batch differently. Each example therefore draws its *own slot*, independently of all
others. It may move only within that slot's *class*: the slots that are known to round alike.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...training.schedule import Indices
from ..loading.sampling import mix_words

Draws = NDArray[np.uint64]

VECTOR = 32  # values that a CPU's kernels process together; the rest of a tensor takes another loop
_GPU_STEP = 8  # rows of a tensor core's tile
_QUANTILES = np.array([NormalDist().inv_cdf((place + 0.5) / 64) for place in range(64)])


def draw_slots(key: int, members: Sequence[int]) -> Draws:
    """Return a random number for each example, which gives its own slot in a pass of any size."""
    return mix_words(np.asarray(members, np.uint64), key)


def assign_slots(draws: Draws, classes: Indices) -> list[tuple[Indices, Indices]]:
    """Return the examples and their slots for each pass. ``classes`` numbers the class of each slot from 0."""
    random, size = np.random.default_rng(draws[:1]), len(classes)
    if not classes.any():  # the usual case, which is simpler
        rows, slots = random.permutation(len(draws)), random.permutation(size)
        return [(rows[start : start + size], slots[: len(rows) - start]) for start in range(0, len(rows), size)]
    own = classes[(draws % np.uint64(size)).astype(np.int64)]
    rows, slots = _shuffle_within(own, random), _shuffle_within(classes, random)
    own = own[rows]
    capacities = np.bincount(classes)
    numbers, ranks = np.divmod(np.arange(len(own)) - np.searchsorted(own, own), capacities[own])
    slots = slots[(np.cumsum(capacities) - capacities)[own] + ranks]
    return [(rows[numbers == number], slots[numbers == number]) for number in range(numbers.max() + 1)]


def _shuffle_within(labels: Indices, random: np.random.Generator) -> Indices:
    """Return the indices that sort the labels, in random order among equal ones."""
    order = random.permutation(len(labels))
    return order[np.argsort(labels[order], kind="stable")]


def count_collisions(draws: Draws, size: int) -> int:
    """Return how many more passes the examples need in their own slots than in any slots."""
    return int(np.bincount((draws % np.uint64(size)).astype(np.int64)).max()) - -(-len(draws) // size)


def bound_sample(expected: float) -> int:
    """Return a size that about 98% of Poisson samples do not exceed."""
    return math.ceil(expected + 2 * math.sqrt(expected))


class Demand(NamedTuple):
    """The public facts about a sample.

    Attributes:
        expected: Its mean number of examples in this process.
        largest: The most that it can have.
        limit: The most slots that the site allows.
        has_one_shape: Whether the collate function requires all examples to have one shape.
    """

    expected: float
    largest: int
    limit: int
    has_one_shape: bool

    def fit(self, size: float) -> int:
        """Return a number of slots near ``size`` that the sample can use."""
        needed = round_size(min(bound_sample(self.expected), self.largest), is_bound=True)
        return min(round_size(size), needed, self.limit)

    def choose_size(self, ratio: float, most: float, device_type: str) -> int:
        """Return the cheapest number of slots up to ``most``, if a pass costs as much as ``ratio`` further slots.

        The number of examples that share a shape is private. Unless the task promises one shape, the result suits both
        a shape with many examples and a shape with one.
        """
        if not self.has_one_shape:
            size = min(math.sqrt(self.expected * ratio / 8), 2 * ratio, max(VECTOR, self.expected / 4))
            size = self.fit(size if size >= 3 else 1)  # two slots would save less than they waste
            return size if size <= most else 1 << int(math.log2(most))
        step, deviation = VECTOR if device_type == "cpu" else _GPU_STEP, math.sqrt(self.expected)
        counts = np.clip(np.ceil(self.expected + deviation * _QUANTILES), 1, self.largest)
        if self.expected >= self.largest:
            counts = np.array([self.largest])
        sizes = np.array([*(1 << n for n in range(int(math.log2(step)))), *range(step, int(counts.max()) + step, step)])
        sizes = np.minimum(sizes[sizes <= most], self.limit)
        costs = np.ceil(counts[:, None] / sizes).mean(0) * (ratio + sizes)
        return int(sizes[np.argmax(costs <= 1.02 * costs.min())])  # more memory has to pay


def round_size(size: float, *, is_bound: bool = False) -> int:
    """Return a near power of two or multiple of 32, at which few kernels treat the last rows differently."""
    to_integer = math.ceil if is_bound else round
    size = min(size, 1 << 20)
    if size < VECTOR:
        return int(2 ** to_integer(math.log2(max(1, size))))
    return int(VECTOR * to_integer(size / VECTOR))
