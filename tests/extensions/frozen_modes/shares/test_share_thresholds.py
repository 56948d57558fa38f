"""Thresholds of the sketch and shares modes, and their error messages."""

from __future__ import annotations

from foedus.extensions.frozen_modes.parameters.share_thresholds import (
    check_tolerances,
)
from hypothesis import given
from hypothesis import strategies as st


@given(*[st.integers(0, 70)] * 2, *[st.integers(0, 12)] * 4)
def test_with_blocks_a_fault_is_found_exactly_where_the_inequalities_fail(
    n: int, f: int, t: int, d: int, e: int, k: int
) -> None:
    found = check_tolerances(n, byzantine=f, privacy_threshold=t, dropouts=d, wrong_holders=e, packing=k)
    holds = t >= 1 and k >= 1 and n <= 64 and f <= e and n >= 2 * (t + k - 1) + 1 + d + 2 * e
    assert (found is None) is holds
