"""Computation on secret shares reveals only the inner products of whole vectors and the selected sum."""

from __future__ import annotations

import os

import numpy as np
from distinguishers import CRITICAL, chi_squared
from foedus.extensions.frozen_modes.sharing.field import total, uniform
from foedus.extensions.frozen_modes.sharing.packing import (
    Packing,
    deal_zero_sum_masks,
    reconstruct_blocks,
)

HOLDERS = 5
PACKING = Packing(HOLDERS, 2, 1)  # degree 2, products 4: just enough holders


def test_one_honest_dealer_of_masks_makes_what_is_decoded_uniform_given_its_sum() -> None:
    # The polynomial that hides: any values at all data points but one, and at the further points that fix it.
    masks = deal_zero_sum_masks(PACKING, 20_000, os.urandom)
    at = reconstruct_blocks(PACKING, range(HOLDERS), masks, 4)
    assert not total(at).any()
    free = np.stack([at[0], *masks[:3]])
    everywhere = np.stack([uniform(os.urandom, 20_000) for _ in range(4)])
    assert chi_squared(free.T, everywhere.T).max() < CRITICAL
