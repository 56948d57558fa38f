"""The typical example and the rounded size of a dataset, from which a site derives what it sends without a charge."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from statistics import median

from torch.utils.data import Subset

from ...core.rounding import round_up
from ..dpsgd.checks.probe import spread_indices
from ..dpsgd.checks.synthetic import describe_schema
from ..training.batch_types import batch_leaves
from ..training.examples import read_example
from ..training.loading import CPU, Batches, collate_copies
from ..training.rng import isolated_randomness, seed_everything

NUM_SAMPLED, MIN_ALIKE = 32, 22


def round_size(size: int) -> int:
    """Round a number of records up by at most 14%, so that no series of questions can find it."""
    return math.ceil(round_up(size))


def find_typical(data: Batches) -> tuple[int, int]:
    """Return the index of a sample's most typical example, and how many examples of the sample have its shapes.

    It has the most common shapes. Among several such examples, its size is the closest to the median.
    """
    schemas: dict[int, Hashable] = {}
    sizes: dict[int, int] = {}
    with isolated_randomness(0, CPU):
        for index in islice(spread_indices(len(data.examples), NUM_SAMPLED), NUM_SAMPLED):
            data.check()
            seed_everything(0, CPU)  # as in the trials
            with suppress(Exception):  # DP-SGD counts such an example as zero
                single = collate_copies(data.collate, [read_example(data.examples, index)])
                sizes[index] = sum(math.prod(getattr(leaf, "shape", ())) for leaf in batch_leaves(single))
                schemas[index] = describe_schema(single)
    if not schemas:
        return 0, 0
    counts, middle = Counter(schemas.values()), median(sizes.values())
    typical = min(schemas, key=lambda index: (-counts[schemas[index]], abs(sizes[index] - middle)))
    return typical, counts[schemas[typical]]


def is_common(num_alike: int, noise: float) -> bool:
    """Return whether most of a sample has the same shapes. With Laplace ``noise``, no single example decides that."""
    return num_alike > max(NUM_SAMPLED / 2, MIN_ALIKE + noise)


def put_typical_first(data: Batches) -> Batches:
    """Swap the typical example with the first one, which the trials on synthetic values imitate."""
    typical, _ = find_typical(data)
    if not typical:
        return data
    order = list(range(len(data.examples)))
    order[0], order[typical] = typical, 0
    return replace(data, examples=Subset(data.examples, order))  # type: ignore[arg-type]
