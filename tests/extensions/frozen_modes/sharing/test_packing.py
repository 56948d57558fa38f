"""Packed Shamir secret sharing: reconstruction, privacy threshold and parameter checks."""

from __future__ import annotations

import itertools
import os

import numpy as np
import pytest
from dense_reference import hidden_blocks
from foedus.extensions.frozen_modes.sharing.field import P, interpolation, matrix_product
from foedus.extensions.frozen_modes.sharing.packing import (
    Packing,
    append_random_rows,
    deal,
    deal_degree_masks,
    deal_vanishing_masks,
    deal_zero_sum_masks,
)
from hypothesis import given
from shared_updates import packings


def value(points: list[int], values: list[int], at: int) -> int:
    """The polynomial of least degree with these values, by Lagrange's formula on whole numbers."""
    result = 0
    for i, point in enumerate(points):
        term = values[i]
        for other in points:
            if other != point:
                term = term * (at - other) * pow(point - other, -1, P) % P
        result += term
    return result % P


@given(packings())
def test_masks_are_of_their_degree_and_vanish_where_they_say(packing: Packing) -> None:
    everyone = list(range(packing.holders))
    needed = packing.product_degree + 1
    for make in (deal_vanishing_masks, deal_zero_sum_masks, deal_degree_masks):
        masks = make(packing, 3, os.urandom)
        degree = packing.degree if make is deal_degree_masks else packing.product_degree
        assert masks.shape == (packing.holders, 3)
        assert masks.any()
        # Any degree + 1 holders tell what the others have.
        known, others = packing.holder_points(everyone[: degree + 1]), packing.holder_points(everyone[degree + 1 :])
        # And no fewer holders do.
        fewer = matrix_product(interpolation(known[:-1], known[-1:]), masks[:degree])
        assert (fewer != masks[degree]).all()
        if others:
            told = matrix_product(interpolation(known, others), masks[: degree + 1])
            np.testing.assert_array_equal(told, masks[degree + 1 :])
    for column in range(3):
        at = [
            value(packing.holder_points(everyone[:needed]), masks[:needed, column].tolist(), k)
            for masks in (deal_vanishing_masks(packing, 3, os.urandom), deal_zero_sum_masks(packing, 3, os.urandom))
            for k in packing.data_points
        ]
        assert at[: packing.blocks] == [0] * packing.blocks
        assert sum(at[packing.blocks :]) % P == 0
        if packing.blocks > 1:
            assert any(at[packing.blocks :])


def determinant(matrix: list[list[int]]) -> int:
    if not matrix:
        return 1
    first, *rest = matrix
    minors = (determinant([[*row[:i], *row[i + 1 :]] for row in rest]) for i in range(len(first)))
    return sum((-1) ** i * entry * minor for i, (entry, minor) in enumerate(zip(first, minors, strict=True))) % P


@pytest.mark.parametrize(("blocks", "colluders"), [(1, 1), (1, 3), (2, 2), (3, 2), (4, 3)])
def test_the_shares_of_any_t_holders_are_uniform_whatever_was_shared(blocks: int, colluders: int) -> None:
    # The map from the uniform rows to the shares of T holders is one to one, so that the shares are uniform too.
    packing = Packing(2 * (blocks + colluders - 1) + 3, blocks, colluders)
    everything = np.eye(blocks + colluders, dtype=np.uint64)
    shares = deal(packing, everything).tolist()
    for coalition in itertools.combinations(range(packing.holders), colluders):
        assert determinant([shares[j][blocks:] for j in coalition]) != 0


def test_what_hides_is_drawn_afresh() -> None:
    packing = Packing(7, 2, 2)
    vector = np.zeros(4, np.uint64)
    assert (hidden_blocks(packing, vector, os.urandom)[2:] != hidden_blocks(packing, vector, os.urandom)[2:]).all()
    rows = np.arange(6, dtype=np.uint64).reshape(2, 3)
    np.testing.assert_array_equal(append_random_rows(packing, rows, os.urandom)[:2], rows)
