"""Reed-Solomon decoding of secret shares locates wrong values up to its error bound."""

from __future__ import annotations

import os

import pytest
from foedus.extensions.frozen_modes.sharing.field import P, uniform
from foedus.privacy.secagg.crypto.reed_solomon import locate_errors
from hypothesis import given
from hypothesis import strategies as st


def value(coefficients: list[int], point: int) -> int:
    return sum(c * pow(point, power, P) for power, c in enumerate(coefficients)) % P


def word(length: int, degree: int) -> tuple[list[int], list[int]]:
    coefficients = uniform(os.urandom, degree + 1).tolist()
    points = list(range(9, 9 + length))
    return points, [value(coefficients, point) for point in points]


@given(
    st.integers(0, 12), st.integers(0, 5), st.integers(0, 3), st.data(), st.sampled_from(["any", "zero", "constant"])
)
def test_up_to_e_wrong_values_are_found(degree: int, errors: int, more: int, data: st.DataObject, kind: str) -> None:
    points, values = word(degree + 1 + 2 * errors + more, degree)
    if kind != "any":
        values = [0 if kind == "zero" else 7] * len(points)
    positions = st.sets(st.integers(0, len(points) - 1), max_size=errors)
    wrong = sorted(data.draw(positions))
    for position in wrong:
        values[position] = (values[position] + data.draw(st.integers(1, P - 1))) % P
    assert locate_errors(points, values, degree, errors, P) == tuple(wrong)


@pytest.mark.parametrize(("degree", "errors"), [(2, 0), (6, 1), (14, 2), (31, 10), (8, 5)])
def test_more_wrong_values_are_undecodable(degree: int, errors: int) -> None:
    points, values = word(degree + 2 + 2 * errors, degree)
    for position in range(errors + 1):
        values[position] = int(uniform(os.urandom, 1)[0])
    assert locate_errors(points, values, degree, errors, P) is None
