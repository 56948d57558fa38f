"""Linear sketches of updates: the projection, its consistency with the sum, and the norm check."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.extensions.frozen_modes.sharing.sketches import (
    BUCKETS,
    ROWS,
    TABLES,
    sketch,
)
from shared_updates import stream


def matrix(columns: int, seed: str) -> np.ndarray:
    """J for up to 65,536 coordinates, as it is defined."""
    drawn = np.frombuffer(stream(seed)(9 * 65_536), np.uint8).reshape(9, 65_536)[:, :columns]
    J = np.zeros((ROWS, columns))
    for table in range(TABLES):
        J[BUCKETS * table + drawn[table].astype(int), range(columns)] = 1 - 2.0 * (drawn[TABLES] >> table & 1)
    return J


@pytest.mark.sample("300")
@pytest.mark.parametrize("columns", [1, 300, 65_536])
def test_a_sketch_is_the_product_with_its_matrix(columns: int) -> None:
    update = np.random.default_rng(0).integers(-(2**31), 2**31, columns).astype(np.int32)
    np.testing.assert_array_equal(sketch(update, stream("J")), matrix(columns, "J") @ update.astype(float))


@pytest.mark.parametrize("value", [-(2**31), 2**31 - 1])
def test_the_largest_values_are_added_exactly(value: int) -> None:
    columns = 3 * 65_536 + 17
    ones = sketch(np.ones(columns, np.int32), stream("J"))
    np.testing.assert_array_equal(sketch(np.full(columns, value, np.int32), stream("J")), ones * value)
    assert np.abs(ones).sum() <= TABLES * columns
