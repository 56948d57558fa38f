"""Linear sketches of updates: the projection, its consistency with the sum, and the norm check."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.extensions.frozen_modes.sharing.sketches import (
    BUCKETS,
    ROWS,
    TABLES,
    choose_shift,
    find_over_norm,
    is_consistent,
    round_sketch,
    sketch,
)
from hypothesis import given
from hypothesis import strategies as st
from shared_updates import stream

BOUND = 1 << 20
SHIFT = choose_shift(BOUND)


def matrix(columns: int, seed: str) -> np.ndarray:
    """J for up to 65,536 coordinates, as it is defined."""
    drawn = np.frombuffer(stream(seed)(9 * 65_536), np.uint8).reshape(9, 65_536)[:, :columns]
    J = np.zeros((ROWS, columns))
    for table in range(TABLES):
        J[BUCKETS * table + drawn[table].astype(int), range(columns)] = 1 - 2.0 * (drawn[TABLES] >> table & 1)
    return J


def honest_and_reversed(n: int, f: int, d: int, seed: int = 3) -> np.ndarray:
    """Updates of norms up to the bound, the first f against the others' direction."""
    rng = np.random.default_rng(seed)
    updates_ND = 0.7 * rng.standard_normal(d) + (0.7 + 0.4 * (np.arange(n)[:, None] % 3) / 3) * rng.standard_normal(
        (n, d)
    )
    updates_ND[:f] *= -1.2
    return np.floor(updates_ND * BOUND / (1.5 * np.sqrt(d)) + rng.random((n, d))).astype(np.int32)


def gram_of(sketches_NS: np.ndarray) -> np.ndarray:
    return sketches_NS @ sketches_NS.T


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


def test_every_coordinate_counts_once_in_each_table() -> None:
    # The last of a long update, in the third chunk: eight entries of ±1, one in each table.
    update = np.zeros(2 * 65_536 + 9, np.int32)
    update[-1] = 1
    tables = sketch(update, stream("J")).reshape(TABLES, BUCKETS)
    np.testing.assert_array_equal(np.abs(tables).sum(axis=1), np.ones(TABLES))


@given(st.integers(1, 1 << 40))
def test_the_shift_is_the_least_that_makes_the_norm_fit(bound: int) -> None:
    shift = choose_shift(bound)
    assert 8 * bound**2 <= 1 << (36 + 2 * shift)
    assert shift == 0 or 8 * bound**2 > 1 << (36 + 2 * (shift - 1))


@given(st.lists(st.integers(-(1 << 50), 1 << 50), min_size=1), st.integers(0, 8), st.integers(1, 64))
def test_honest_sketches_agree_with_their_sum_and_others_do_not(values: list[int], shift: int, count: int) -> None:
    exact = np.array(values)
    rounded = round_sketch(exact, shift)
    assert (np.abs(exact - (rounded << shift)) <= (1 << shift) // 2).all()
    assert is_consistent(count * exact, count * rounded, shift, count)
    room = count * (1 << shift) // 2 if shift else 0
    off = (rounded << shift) * count
    assert is_consistent(off + room, rounded * count, shift, count)
    assert not is_consistent(off + room + 1, rounded * count, shift, count)
    assert not is_consistent(off - room - 1, rounded * count, shift, count)


def test_a_sketch_tells_an_update_that_is_too_long() -> None:
    updates_ND = honest_and_reversed(10, 0, 5000).astype(np.int64)
    lengths_N = np.linalg.norm(updates_ND.astype(float), axis=1)
    updates_ND = np.rint(updates_ND * (BOUND / lengths_N)[:, None]).astype(np.int64)  # as long as allowed
    updates_ND[7] = updates_ND[7] * 13 // 10
    sketches_NS = np.array([round_sketch(sketch(update_D, stream("J")), SHIFT) for update_D in updates_ND])
    assert find_over_norm(gram_of(sketches_NS), SHIFT, BOUND) == (7,)
