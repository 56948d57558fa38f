"""Conversion of a Gram matrix to distances for a robust rule, and of the rule's output to integer weights."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.extensions.frozen_modes.sharing.selection import (
    find_implausible,
    has_effective_size,
    squared_distances,
)


def benign(n: int = 6) -> np.ndarray:
    vectors = np.random.default_rng(0).integers(-100, 100, (n, 5))
    return vectors @ vectors.T


@pytest.mark.parametrize("own", [-1, 10**6 + 1])
def test_an_impossible_square_makes_a_dealer_implausible_and_far_from_all(own: int) -> None:
    gram_NN = benign()
    gram_NN[2, 2] = own
    assert find_implausible(gram_NN, 10**6, 4) == (2,)
    squared_PP = squared_distances(gram_NN, 10**6)
    assert np.isinf(np.delete(squared_PP[2], 2)).all()
    np.testing.assert_array_equal(squared_PP, squared_PP.T)
    assert (squared_PP.diagonal() == 0).all()


@pytest.mark.parametrize("product", [-(10**6) - 1, 10**6 + 1, 999_999])
def test_an_impossible_product_brings_nobody_nearer(product: int) -> None:
    # The last one is within the limit, but gives a negative distance.
    gram_NN = benign()
    gram_NN[0, 1] = gram_NN[1, 0] = product
    assert find_implausible(gram_NN, 10**6, 5) == (0, 1)
    assert find_implausible(gram_NN, 10**6, 4) == ()
    squared_PP = squared_distances(gram_NN, 10**6)
    assert np.isinf(squared_PP[0, 1])
    assert np.isinf(squared_PP).sum() == 2


def test_f_who_spoil_their_products_with_an_honest_dealer_do_not_make_it_implausible() -> None:
    gram_NN = benign(7)
    gram_NN[3, :2] = gram_NN[:2, 3] = 10**9
    gram_NN[0, 4:] = gram_NN[4:, 0] = 10**9
    assert find_implausible(gram_NN, 10**6, 7 - 2 - 1) == (0,)


@pytest.mark.parametrize(
    ("weights", "least", "enough"),
    [
        ([1, 0, 0, 0, 0], 2, False),
        ([1, 1, 1, 0, 0], 3, True),
        ([1, 1, 1, 0, 0], 4, False),
        ([1024, 1, 1, 1], 2, False),
        ([1024, 1024, 512], 2, True),
        ([0, 0, 0], 1, False),
        ([2, -1, 2, 2], 1, False),
        ([1025, 1025, 1025], 1, False),
    ],
)
def test_a_sum_of_few_is_told_from_one_of_many(weights: list[int], least: int, enough: bool) -> None:
    assert has_effective_size(np.array(weights), least) is enough
