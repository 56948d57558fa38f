"""Indistinguishability in ``shares`` mode of two inputs with the same inner products and the same sum.

Sessions exchange real messages. The tests compare the server's view, the values that it can decode, and the view of a
colluding site.
"""

from __future__ import annotations

import numpy as np
import pytest
from distinguishers import CRITICAL, chi_squared, distinct
from foedus.privacy.secagg.frozen.protocol import dealing
from foedus.privacy.secagg.frozen.sharing.field import Elements, from_bytes
from foedus.privacy.secagg.frozen.sharing.packing import reconstruct_blocks
from foedus.privacy.secagg.parameters import descriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from shared_sums import share_server, shared

pytestmark = pytest.mark.slow

COLUMNS = 2  # of two blocks
FIVE = federation(5)
SESSION = shared(
    FIVE,
    num_coordinates=4,
    packing=2,
    privacy_threshold=1,
    wrong_holders=0,
    dropouts=0,
    byzantine=0,
    rule="mean",
    scale=1.0,
)
# Two of the sites have each other's updates. The products of blocks of two coordinates differ.
ALIKE = [[1, 1, 1, 1]] * 3
WORLDS = [np.array([[3, 1, 0, 0], [0, 0, 3, 1], *ALIKE]), np.array([[0, 0, 3, 1], [3, 1, 0, 0], *ALIKE])]
COLLUDER = FIVE.ids[-1]


@pytest.fixture(autouse=True)
def no_blinds(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is to be hidden here masks alone must hide."""
    monkeypatch.setattr(descriptor, "count_padding", lambda _: 0)


def world(updates_ND: np.ndarray, runs: int) -> Elements:
    """What is seen in each of so many sessions: runs x quantities."""
    return np.array([seen(updates_ND) for _ in range(runs)])


def seen(updates_ND: np.ndarray) -> Elements:
    """All that the server is sent in answers and sums, the products of blocks in it, and the shares of the colluder."""
    updates = dict(zip(FIVE.ids, updates_ND.astype(np.float32), strict=True))
    run = share_server(FIVE, SESSION, choose=lambda judged: list(judged.sites), updates=updates)
    run.to(MaskingPhase.PRODUCTS)
    shares = run.sites[COLLUDER].state.sharing.shares
    run.to(MaskingPhase.SUMS)
    found = run.require_exact()
    np.testing.assert_array_equal(found.sum_D, updates_ND.sum(axis=0))
    answers = [run.collection.products[site] for site in FIVE.ids]
    packing = run.collection.dealing.packing
    blocks_KA = reconstruct_blocks(
        packing, range(5), np.array([one.products_A for one in answers]), packing.product_degree
    )
    return np.concatenate(
        [
            *(np.concatenate([one.products_A, one.degrees_N, one.masks_Z, one.short_S]) for one in answers),
            *(run.collection.sums[site](0, COLUMNS) for site in FIVE.ids),
            blocks_KA.reshape(-1),
            *(from_bytes(share.reveal_bytes(), COLUMNS) for dealer, share in shares if dealer != COLLUDER),
        ]
    )


def test_the_worlds_are_told_apart_by_nothing_that_may_be_known() -> None:
    first, second = WORLDS
    np.testing.assert_array_equal(first @ first.T, second @ second.T)
    np.testing.assert_array_equal(first.sum(axis=0), second.sum(axis=0))
    assert not np.array_equal(first[:, :2] @ first[:, :2].T, second[:, :2] @ second[:, :2].T)


@pytest.mark.timeout(900)  # 600 whole sessions
def test_what_is_seen_of_two_inputs_with_the_same_products_and_sum_looks_the_same() -> None:
    left, right = (world(updates_ND, 300) for updates_ND in WORLDS)
    apart = chi_squared(left, right)
    assert len(apart) > 150
    assert apart.max() < CRITICAL
    assert not distinct(left, right)


def test_without_masks_the_products_of_blocks_tell_them_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    real = dealing.deal_zero_sum_masks
    monkeypatch.setattr(dealing, "deal_zero_sum_masks", lambda *args: np.zeros_like(real(*args)))
    left, right = (world(updates_ND, 4) for updates_ND in WORLDS)
    assert distinct(left, right)
