"""Gradient inversion recovers images from raw and clipped gradients, but not under noise, summation or masking."""

from __future__ import annotations

import pytest
from foedus.simulations.audits.inversion import PROTECTED, invert_linear_layer, recovery_rate
from foedus.simulations.audits.server_view import ServerView, clipped_gradient, raw_gradient


@pytest.mark.parametrize("bare", [raw_gradient, clipped_gradient])
def test_a_bare_gradient_gives_every_picture_back_and_clipping_changes_nothing(bare: ServerView) -> None:
    assert recovery_rate(invert_linear_layer, bare) == 1


@pytest.mark.parametrize("protection", PROTECTED)
def test_noise_sums_and_masks_give_none(protection: str) -> None:
    assert recovery_rate(invert_linear_layer, PROTECTED[protection]) == 0
