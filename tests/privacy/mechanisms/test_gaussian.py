"""Gaussian noise: its distribution, fixed grid, independent streams and reproducibility for any slice."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.privacy.mechanisms.gaussian import GRID_STEPS, add_noise, deviation, from_grid, to_grid

SIZE, SECRET = 200_000, b"s" * 32


def drawn(secret: bytes = SECRET, name: str = "w", start: int = 0, size: int = SIZE, sign: int = 1) -> np.ndarray:
    steps_C = np.zeros(size)
    add_noise(steps_C, secret, name, start=start, sign=sign)
    return steps_C / GRID_STEPS


def test_values_are_standard_normal() -> None:
    values = drawn()
    assert abs(values.mean()) < 6 / SIZE**0.5
    assert abs(values.std() - 1) < 0.01
    assert abs((values**4).mean() - 3) < 0.15
    for lag in (1, 2, 65_536):
        assert abs(np.corrcoef(values[:-lag] ** 2, values[lag:] ** 2)[0, 1]) < 0.015


@pytest.mark.parametrize(("start", "size"), [(0, 1), (1, 1), (65_535, 3), (131_071, 70_001), (199_999, 1)])
def test_a_part_is_the_same_as_in_the_whole(start: int, size: int) -> None:
    np.testing.assert_array_equal(drawn(start=start, size=min(size, SIZE - start)), drawn()[start : start + size])


def test_other_names_and_secrets_are_other_noise_and_a_minus_takes_it_away() -> None:
    assert abs(np.corrcoef(drawn(), drawn(name="v"))[0, 1]) < 0.015
    assert abs(np.corrcoef(drawn(), drawn(secret=b"t" * 32))[0, 1]) < 0.015
    np.testing.assert_array_equal(drawn() + drawn(sign=-1), 0)


@pytest.mark.parametrize("value", [0.0, 1.0, 1e-12, 123.456])
def test_all_sums_give_values_of_one_grid(value: float) -> None:
    sums_C = np.full(1000, value)
    to_grid(sums_C, 0.7)
    add_noise(sums_C, SECRET, "w")
    np.testing.assert_array_equal(sums_C, np.rint(sums_C))
    from_grid(sums_C, 0.7)
    assert sums_C.std() == pytest.approx(0.7, rel=0.1)


def test_rounded_sums_get_a_little_more() -> None:
    assert 1.0009 < deviation(2.0, 0.5, 1) < deviation(2.0, 0.5, 10**9) < 1.002
