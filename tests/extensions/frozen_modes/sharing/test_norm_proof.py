"""Approximate norm proofs for secret-shared vectors."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.extensions.frozen_modes.sharing.dealer_checks import check_degrees, check_norms
from foedus.extensions.frozen_modes.sharing.field import P, add
from foedus.extensions.frozen_modes.sharing.norm_proof import choose_width, decompose_bits, project_rows
from foedus.extensions.frozen_modes.sharing.packing import Packing
from shared_updates import Dealt, dealt, stream

PACKING = Packing(10, 2, 2, 1, 1)
HOLDERS = list(range(10))


@pytest.mark.parametrize(("length", "bound"), [(10**6, 2**16), (10**7, 2**14), (1, 2**25)])
def test_the_width_leaves_room_below_the_field(length: int, bound: int) -> None:
    width = choose_width(bound, length)
    assert 2 ** (width - 1) < 8 * bound <= 2**width
    assert length * (2 ** (width + 1)) ** 2 < 2**60  # entries below 2^(w + 1): no inner product reaches p / 2
    with pytest.raises(ConfigError, match="could wrap around"):
        choose_width(bound + 1, length)


def short_updates() -> tuple[np.ndarray, int]:
    updates_ND = np.rint(9 * np.random.default_rng(2).standard_normal((10, 301))).astype(np.int64)
    bound = int(np.ceil(np.linalg.norm(updates_ND, axis=1).max()))
    return updates_ND, choose_width(bound, 301)


def bits_with(width: int, tamper: str, round_: Dealt) -> np.ndarray:
    bits_KB = decompose_bits(project_rows(round_.blocks[3][:2], stream(round_.challenge)), width)
    match tamper:
        case "another number":
            bits_KB[0, 0] ^= np.uint64(1)
        case "no bit, but the number":
            # Two more ones and a two less: the number is the same, of digits beyond 0 and 1.
            bits_KB[1, :2] = add(bits_KB[1, :2], np.array([2, P - 1], np.uint64))
    return bits_KB


@pytest.mark.adversarial
@pytest.mark.parametrize("tamper", ["another number", "no bit, but the number"])
def test_bad_bits_are_the_dealers_fault(tamper: str) -> None:
    updates_ND, width = short_updates()
    round_ = dealt(PACKING, updates_ND)
    round_.prove_short(width)
    round_.share_bits(3, bits_with(width, tamper, round_))
    assert check_norms(PACKING, HOLDERS, round_.shortness(HOLDERS)).bad == (3,)


@pytest.mark.adversarial
def test_bits_of_too_high_a_degree_are_the_dealers_fault() -> None:
    updates_ND, width = short_updates()
    round_ = dealt(PACKING, updates_ND)
    round_.prove_short(width)
    points = np.array(PACKING.holder_points(), np.uint64)
    round_.bits_NHB[3, :, 2] = add(round_.bits_NHB[3, :, 2], points ** np.uint64(PACKING.degree + 1))
    assert check_degrees(PACKING, HOLDERS, round_.degrees(HOLDERS)).bad == (3,)


@pytest.mark.adversarial
def test_a_mask_that_does_not_vanish_is_the_dealers_fault() -> None:
    updates_ND, width = short_updates()
    round_ = dealt(PACKING, updates_ND)
    round_.prove_short(width)
    round_.vanishing_NH[3] = add(round_.vanishing_NH[3], np.uint64(1))
    assert check_norms(PACKING, HOLDERS, round_.shortness(HOLDERS)).bad == (3,)
