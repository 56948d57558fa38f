"""Thresholds of the sketch and shares modes, and their error messages."""

from __future__ import annotations

import re

from foedus.extensions.frozen_modes.parameters.share_thresholds import (
    MAX_HOLDERS,
    Tolerances,
    check_tolerances,
    max_packing,
)
from hypothesis import given
from hypothesis import strategies as st


@given(*[st.integers(0, 70)] * 2, *[st.integers(0, 12)] * 3)
def test_a_fault_is_found_exactly_where_the_inequalities_fail(n: int, f: int, t: int, d: int, e: int) -> None:
    found = check_tolerances(n, byzantine=f, privacy_threshold=t, dropouts=d, wrong_holders=e)
    holds = t >= 1 and n <= 64 and f <= e and n >= 2 * t + 1 + d + 2 * e
    assert (found is None) is holds


@given(*[st.integers(0, 70)] * 2, *[st.integers(0, 12)] * 4)
def test_with_blocks_a_fault_is_found_exactly_where_the_inequalities_fail(
    n: int, f: int, t: int, d: int, e: int, k: int
) -> None:
    found = check_tolerances(n, byzantine=f, privacy_threshold=t, dropouts=d, wrong_holders=e, packing=k)
    holds = t >= 1 and k >= 1 and n <= 64 and f <= e and n >= 2 * (t + k - 1) + 1 + d + 2 * e
    assert (found is None) is holds


@given(st.integers(1, MAX_HOLDERS), st.integers(1, 20), st.integers(0, 12), st.integers(0, 12))
def test_the_widest_packing_fits_and_one_more_block_does_not(n: int, t: int, d: int, e: int) -> None:
    widest = max_packing(n, Tolerances(t, d, e))
    for k, fits in ((widest, True), (widest + 1, False)):
        if k >= 1:
            found = check_tolerances(n, byzantine=0, privacy_threshold=t, dropouts=d, wrong_holders=e, packing=k)
            assert (found is None) is fits


def test_shortfall_message_states_the_tolerances() -> None:
    message = check_tolerances(7, byzantine=1, privacy_threshold=2, dropouts=1, wrong_holders=1)
    assert message == "Needs 8 sites to tolerate 2 colluding, 1 dropout and 1 faulty; you have 7."


@given(st.integers(1, 8), st.integers(0, 8), st.integers(0, 8), st.integers(1, 8))
def test_shortfall_message_names_the_smallest_valid_cohort(t: int, d: int, e: int, k: int) -> None:
    def check(n: int) -> str | None:
        return check_tolerances(n, byzantine=0, privacy_threshold=t, dropouts=d, wrong_holders=e, packing=k)

    smallest = next(n for n in range(MAX_HOLDERS + 1) if check(n) is None)
    numbers = [int(number) for number in re.findall(r"\d+", check(2))]
    assert numbers == [smallest, t, d, e, *([k] if k > 1 else []), 2]
