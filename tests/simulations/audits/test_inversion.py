"""Pictures come back from a bare gradient and from a clipped one, and from nothing that is protected."""

from __future__ import annotations

import pytest
from foedus.simulations.audits.inversion import PROTECTED, read_off, recovered
from foedus.simulations.audits.server_view import Protection, clipped, raw


@pytest.mark.parametrize("bare", [raw, clipped])
def test_a_bare_gradient_gives_every_picture_back_and_clipping_changes_nothing(bare: Protection) -> None:
    assert recovered(read_off, bare) == 1


@pytest.mark.parametrize("protection", PROTECTED)
def test_noise_sums_and_masks_give_none(protection: str) -> None:
    assert recovered(read_off, PROTECTED[protection]) == 0
