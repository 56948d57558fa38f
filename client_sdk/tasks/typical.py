"""The typical example and the rounded size of a dataset, from which a site derives what it sends without a charge."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from statistics import median
from typing import Any

import numpy as np
from torch.utils.data import Subset

from ...core.rounding import round_up
from ..data.people.identifiers import People
from ..dpsgd.checks.passes import NUM_READ
from ..dpsgd.checks.probe import spread_indices
from ..dpsgd.checks.synthetic import describe_schema
from ..training.batch_types import batch_leaves
from ..training.examples import read_example
from ..training.loading import CPU, Batches, Examples, collate_copies
from ..training.rng import isolated_randomness, seed_everything

NUM_SAMPLED, MIN_ALIKE = 32, 22
_NUM_RARE = 3  # so many examples of a sample may have a rare shape, or an extreme size


def round_size(size: int) -> int:
    """Round a number of records up by at most 14%, so that no series of questions can find it."""
    return math.ceil(round_up(size))


def count_rounded(examples: Examples, people: People | None) -> tuple[int, int]:
    """Return the rounded numbers of privacy units and of examples. One person's many examples do not show."""
    if people is None:
        return round_size(len(examples)), round_size(len(examples))
    counts = np.array([len(own) for own in people.examples])
    return round_size(len(people)), round_size(int(np.minimum(counts, np.quantile(counts, 0.9, method="lower")).sum()))


def read_sample(data: Batches) -> Iterator[tuple[int, Any]]:
    """Yield the index and the batch of one of each readable example of a sample."""
    with isolated_randomness(0, CPU):
        for index in islice(spread_indices(len(data.examples), NUM_SAMPLED), NUM_SAMPLED):
            data.check()
            seed_everything(0, CPU)  # as in the trials
            with suppress(Exception):  # DP-SGD counts such an example as zero
                yield index, collate_copies(data.collate, [read_example(data.examples, index)])


def list_typical(data: Batches) -> tuple[list[int], int]:
    """Return the indices of a sample's examples that trials may imitate, and how many have the first one's shapes.

    The first has the most common shapes. Among several such examples, its size is the closest to the median. A large
    and a small example follow, but not the extremes, and then one for each other common shape.
    """
    schemas: dict[int, Hashable] = {}
    sizes: dict[int, int] = {}
    for index, single in read_sample(data):
        with suppress(Exception):  # a task's own objects may raise anything
            sizes[index] = sum(math.prod(getattr(leaf, "shape", ())) for leaf in batch_leaves(single))
            schemas[index] = describe_schema(single)
    if not schemas:
        return [], 0
    counts, middle = Counter(schemas.values()), median(sizes.values())
    typical, *others = sorted(schemas, key=lambda index: (-counts[schemas[index]], abs(sizes[index] - middle)))
    by_size, margin = sorted(schemas, key=sizes.__getitem__), min(_NUM_RARE, (len(schemas) - 1) // 2)
    common = [index for index in others if counts[schemas[index]] > _NUM_RARE]
    chosen: dict[Hashable, int] = {}
    for index in (typical, by_size[-1 - margin], by_size[margin], *common):
        chosen.setdefault(schemas[index], index)
    return list(chosen.values()), counts[schemas[typical]]


def is_common(num_alike: int, noise: float) -> bool:
    """Return whether most of a sample has the same shapes. With Laplace ``noise``, no single example decides that."""
    return num_alike > max(NUM_SAMPLED / 2, MIN_ALIKE + noise)


def keep_typical(data: Batches) -> Batches:
    """Return a set in which ``read_templates`` finds only the examples of ``list_typical``, in that order."""
    indices, _ = list_typical(data)
    if not indices:
        return data
    order = indices[:1] * len(data.examples)  # all ranks of a cluster need the same length
    for place, index in zip(spread_indices(len(order), NUM_READ), indices, strict=False):
        order[place] = index
    return replace(data, examples=Subset(data.examples, order))  # type: ignore[arg-type]
