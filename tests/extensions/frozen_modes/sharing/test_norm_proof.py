"""Approximate norm proofs for secret-shared vectors."""

from __future__ import annotations

import os

import numpy as np
import pytest
from foedus.errors import ConfigError, InvalidUpdate
from foedus.extensions.frozen_modes.sharing.dealer_checks import check_degrees, check_norms
from foedus.extensions.frozen_modes.sharing.field import P, add, from_integers
from foedus.extensions.frozen_modes.sharing.field import uniform as uniform_elements
from foedus.extensions.frozen_modes.sharing.norm_proof import PROJECTIONS, choose_width, decompose_bits, project_rows
from foedus.extensions.frozen_modes.sharing.packing import Packing
from shared_updates import Dealt, dealt, stream

PACKING = Packing(10, 2, 2, 1, 1)
HOLDERS = list(range(10))


def matrix_by_definition(columns: int, seed: str) -> np.ndarray:
    """128 x L: for each 1,024 columns, row by row, two bits an entry from the low end of each byte on."""
    draw, blocks = stream(seed), []
    for start in range(0, columns, 1024):
        width = min(1024, columns - start)
        rows = []
        for _ in range(PROJECTIONS):
            codes = [byte >> shift & 3 for byte in draw((width + 3) // 4) for shift in (0, 2, 4, 6)]
            rows.append([(0, 1, -1, 0)[code] for code in codes[:width]])
        blocks.append(np.array(rows))
    return np.hstack(blocks)


@pytest.mark.parametrize("columns", [1, 5, 1024, 1026, 2501])
def test_projections_are_those_by_the_public_matrix(columns: int) -> None:
    rows = uniform_elements(os.urandom, 3, columns)
    rows[0] = from_integers(np.random.default_rng(1).integers(-(2**20), 2**20, columns))
    rows[1] = P - 1
    expected = (rows.astype(object) @ matrix_by_definition(columns, "R").T.astype(object)) % P
    np.testing.assert_array_equal(project_rows(rows, stream("R")), expected.astype(np.uint64))


@pytest.mark.parametrize(("length", "bound"), [(10**6, 2**16), (10**7, 2**14), (1, 2**25)])
def test_the_width_leaves_room_below_the_field(length: int, bound: int) -> None:
    width = choose_width(bound, length)
    assert 2 ** (width - 1) < 8 * bound <= 2**width
    assert length * (2 ** (width + 1)) ** 2 < 2**60  # entries below 2^(w + 1): no inner product reaches p / 2
    with pytest.raises(ConfigError, match="could wrap around"):
        choose_width(bound + 1, length)


def test_bits_are_those_of_the_shifted_projections() -> None:
    values = np.array([[-8, -1, 0, 7], [3, -5, 1, 2]])
    bits = decompose_bits(from_integers(values), 3).reshape(2, 4, 4).astype(int)
    np.testing.assert_array_equal(bits @ [1, 2, 4, 8] - 8, values)
    for beyond in (-9, 8):
        with pytest.raises(InvalidUpdate, match="exceeds its norm bound"):
            decompose_bits(from_integers(np.array([[beyond]])), 3)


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
