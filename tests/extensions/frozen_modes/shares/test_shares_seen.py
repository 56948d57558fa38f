"""The ``shares`` mode reveals only inner products and one sum: no per-block products, and nothing in printed output."""

from __future__ import annotations

import io
import logging
import os
from typing import Any

import numpy as np
import pytest
from distinguishers import CRITICAL, chi_squared, distinct
from foedus.extensions.frozen_modes.protocol.dealing import (
    SharingScheme,
    compute_products,
    compute_sum_share,
    deal_norm_proof,
    deal_shares,
    extract_vector_share,
)
from foedus.extensions.frozen_modes.protocol.share_messages import Products
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.extensions.frozen_modes.sharing.field import Elements
from foedus.extensions.frozen_modes.sharing.packing import Packing, reconstruct_blocks
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from secret_encodings import forms
from shared_sums import PHASES, ShareServer, share_server, shared
from sketched_sums import SECRET

pytestmark = pytest.mark.slow

# The joint view of the server and a colluding site.

RUNS, LENGTH, WIDTH = 300, 4, 5
MEMBERS = tuple(bytes([place]) * 16 for place in range(7))
PACKING = Packing(7, 2, 1, 0, 1)  # K = 2, T = 1, E = 1
COLLUDER, HONEST, DEALERS = MEMBERS[0], MEMBERS[1:], MEMBERS[:4]
WEIGHTS = dict(zip(DEALERS, (2, 1, 1, 3), strict=True))
# The updates of the colluder and of the honest, in two worlds with the same products and the same weighted sum: two of
# the honest have each other's. The products of single blocks differ.
WORLDS = [
    np.array([[1, 1, 1, 1], [3, 1, 0, 0], [0, 0, 3, 1], [1, 1, 1, 1]]),
    np.array([[1, 1, 1, 1], [0, 0, 3, 1], [3, 1, 0, 0], [1, 1, 1, 1]]),
]
# Two sums that separate the sites whose updates are swapped.
APART = [dict.fromkeys(DEALERS[:2], 1), dict.fromkeys(DEALERS[2:], 1)]
AGREEMENT, CHALLENGE = b"a" * 32, b"c" * 32


Sums = list[dict[bytes, int]]


def world(updates_ND: np.ndarray, mask_dealers: tuple[bytes, ...], opened: Sums, runs: int = RUNS) -> np.ndarray:
    """What the server has and can work out with the colluder's help, in each of many sessions."""
    dealing = SharingScheme(MEMBERS, PACKING, LENGTH, mask_dealers, WIDTH)
    return np.array([transcript(dealing, updates_ND, opened) for _ in range(runs)])


def transcript(dealing: SharingScheme, updates_ND: np.ndarray, opened: Sums) -> Elements:
    by_dealer = dict(zip(DEALERS, updates_ND, strict=True))
    boxes = {dealer: deal_shares(dealing, dealer, update_D, os.urandom) for dealer, update_D in by_dealer.items()}
    proofs = {
        dealer: deal_norm_proof(dealing, update_D, AGREEMENT, os.urandom) for dealer, update_D in by_dealer.items()
    }
    answers = [
        compute_products(dealing, held(boxes, place), held(proofs, place), AGREEMENT, CHALLENGE)
        for place in range(len(MEMBERS))
    ]
    summed = [
        np.concatenate(
            [
                compute_sum_share(
                    dealing,
                    {dealer: extract_vector_share(dealing, held(boxes, place)[dealer]) for dealer in weights},
                    weights,
                )
                for weights in opened
            ]
        )
        for place in range(len(MEMBERS))
    ]
    places, degree = list(range(len(MEMBERS))), dealing.packing.product_degree
    blocks_KA = reconstruct_blocks(dealing.packing, places, np.array([one.products_A for one in answers]), degree)
    return np.concatenate(
        [
            *(np.concatenate([one.products_A, one.degrees_N, one.masks_Z, one.short_S]) for one in answers),
            *summed,
            reconstruct_blocks(dealing.packing, places, np.array(summed), dealing.packing.degree).reshape(-1),
            *(held(boxes, 0)[dealer][:2] for dealer in DEALERS[1:]),
            *(held(proofs, 0)[dealer][:20] for dealer in DEALERS[1:]),
            blocks_KA.reshape(-1),
        ]
    )


def held(boxes: dict[bytes, Elements], place: int) -> dict[bytes, Elements]:
    return {dealer: rows[place] for dealer, rows in boxes.items()}


def test_the_worlds_are_told_apart_by_nothing_that_may_be_known() -> None:
    first, second = WORLDS
    weights = np.array(list(WEIGHTS.values()))
    np.testing.assert_array_equal(first @ first.T, second @ second.T)
    np.testing.assert_array_equal(weights @ first, weights @ second)
    assert not np.array_equal(first[:, :2] @ first[:, :2].T, second[:, :2] @ second[:, :2].T)


def test_with_one_honest_mask_dealer_the_worlds_look_the_same() -> None:
    left, right = (world(updates_ND, (COLLUDER, HONEST[1]), [WEIGHTS]) for updates_ND in WORLDS)
    apart = chi_squared(left, right)
    assert len(apart) > 100
    assert apart.max() < CRITICAL
    assert not distinct(left, right)


def test_groups_that_part_the_two_tell_the_worlds_apart() -> None:
    left, right = (world(updates_ND, (COLLUDER, HONEST[1]), APART, runs=20) for updates_ND in WORLDS)
    assert distinct(left, right)


# Secrets in printed representations.

TEN = federation(10)


@pytest.fixture(scope="module")
def seen() -> tuple[ShareServer, set[bytes], str]:
    """A run with a drop-out and a liar; the secrets in it, as bytes; everything that could be printed on the way."""
    run = share_server(TEN, shared(TEN))
    secrets: set[bytes] = {SECRET.reveal_bytes()}
    log = io.StringIO()
    logger, handler = logging.getLogger("shares-under-test"), logging.StreamHandler(log)
    logger.addHandler(handler)

    def look(*more: Any) -> None:
        for site in run.sites.values():
            if site.stored is None:
                continue
            state = site.state
            secrets.update(one.reveal_bytes() for one in (state.seal_key, state.mask_key, state.seed, state.rounding))
            if (sharing := state.sharing) is not None:
                secrets.update(
                    one.reveal_bytes() for one in (sharing.vector, sharing.draw, sharing.own, sharing.own_proof)
                )
                secrets.add(sharing.summed.reveal_bytes())
                secrets.update(share.reveal_bytes() for _, share in sharing.shares)
            logger.warning("%r %s %r", state, site.stored, site.refusal)
        logger.warning("%r %r", run.collection, more)

    for phase in PHASES[:4]:
        run.to(phase, {TEN.ids[3]: MaskingPhase.CONFIRMATIONS})
        look()
    run.send_changed({TEN.ids[6]: lambda body: b"\1" + body[1:]})
    look(*run.collection.products.values())
    run.to(MaskingPhase.ACKS)
    look(run.collection.candidates, run.collection.dealing)
    run.to(MaskingPhase.SUMS)
    look(reconstruct_sums(run.collection), run.refusals)
    logger.removeHandler(handler)
    return run, {secret for secret in secrets if secret}, log.getvalue()


@pytest.mark.sample
def test_nothing_that_prints_shows_a_secret_an_update_or_a_product(seen: tuple[ShareServer, set[bytes], str]) -> None:
    run, secrets, text = seen
    assert len(secrets) > 10 * (4 + 3) + 9 * 10
    assert "Secret(…)" in text
    for secret in secrets:
        assert not any(form in text for form in forms(secret))
    judged = run.collection.candidates
    assert judged is not None
    for distance in judged.squared_PP[judged.squared_PP > 0]:
        assert f"{distance:.1f}" not in text
    for answer in run.collection.products.values():
        assert not any(str(int(element)) in text for element in answer.products_A)


def test_before_the_sum_no_share_is_on_the_wire_and_products_are_masked(
    seen: tuple[ShareServer, set[bytes], str],
) -> None:
    run, secrets, _ = seen
    before = b"".join(message for site in run.sites.values() for message in site.sent if message[0] != Kind.SUM)
    for secret in secrets:
        assert secret[:64] not in before
    dealers, masking = len(run.collection.deals), len(run.collection.dealing.mask_dealers)
    for site in run.sites.values():
        for message in site.sent:
            if message[0] == Kind.PRODUCTS:
                answer = Products.from_bytes(SignedMessage.from_bytes(message).body, dealers, masking, dealers)
                assert (answer.products_A > 1 << 50).mean() > 0.9
