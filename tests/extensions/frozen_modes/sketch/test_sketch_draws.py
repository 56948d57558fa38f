"""Public randomness in ``sketch`` mode follows the specification and derives from values that no party can predict."""

from __future__ import annotations

import hashlib
import os
from dataclasses import replace

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from foedus.extensions.frozen_modes.parameters.sketch import sketch_update
from foedus.extensions.frozen_modes.protocol.dealing import (
    SharingScheme,
    build_scheme,
    compute_products,
    deal_norm_proof,
    deal_shares,
)
from foedus.extensions.frozen_modes.protocol.share_messages import Selection, hash_deals, hash_proofs, hash_selection
from foedus.extensions.frozen_modes.protocol.share_sizes import proof_elements, proof_width
from foedus.extensions.frozen_modes.sharing.field import Elements, P
from foedus.extensions.frozen_modes.sharing.sketches import BUCKETS, ROWS, TABLES
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.protocol.checks import view_digest
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from sketched_sums import sketch_server, sketched

TEN = federation(10)


def keystream(seed: bytes, size: int) -> bytes:
    """AES-256-CTR from counter 0, under the SHA-256 of what is hashed."""
    key = hashlib.sha256(seed).digest()
    return Cipher(algorithms.AES256(key), modes.CTR(bytes(16))).encryptor().update(bytes(size))


def test_the_matrix_is_the_one_written_down_and_hangs_on_the_view() -> None:
    described, view = sketched(TEN, num_coordinates=50), b"v" * 32
    words_D = np.random.default_rng(0).integers(-1000, 1000, 50).astype("<i4")
    drawn = np.frombuffer(keystream(b"fl-sa/v1/J" + described.sid + view, 9 << 16), np.uint8).reshape(9, 1 << 16)
    expected = np.zeros((TABLES, BUCKETS), np.int64)
    for place, value in enumerate(words_D.tolist()):
        for table in range(TABLES):
            expected[table, drawn[table, place]] += -value if drawn[8, place] >> table & 1 else value
    assert np.array_equal(sketch_update(described, view, words_D.view("<u4")), expected.reshape(-1))
    assert not np.array_equal(sketch_update(described, b"w" * 32, words_D.view("<u4")), expected.reshape(-1))


def test_the_view_hangs_on_everybodys_words() -> None:
    """So nobody can know the matrix before the last upload."""
    run = sketch_server(TEN, sketched(TEN, num_coordinates=20))
    run.to(MaskingPhase.DEALS)
    collection = run.collection
    keys, dealers, masked = list(collection.masks.keys.values()), list(TEN.ids), list(collection.masks.masked.values())
    assert view_digest(run.described.sid, keys, dealers, masked) == collection.view
    for place, message in enumerate(masked):
        others = [*masked[:place], replace(message, body=bytes(32)), *masked[place + 1 :]]
        assert view_digest(run.described.sid, keys, dealers, others) != collection.view


def answers(
    dealing: SharingScheme, boxes: dict[bytes, Elements], proofs: dict[bytes, Elements], *seeds: bytes
) -> list[Elements]:
    held = {dealer: rows[0] for dealer, rows in boxes.items()}
    proved_here = {dealer: rows[0] for dealer, rows in proofs.items()}
    found = compute_products(dealing, held, proved_here, *seeds)
    return [found.products_A, found.degrees_N, found.masks_Z, found.short_S]


@pytest.mark.parametrize("strict", [False, True])
def test_every_test_is_drawn_from_what_was_agreed_on_last(strict: bool) -> None:
    described = sketched(TEN, strict=strict)
    dealing = build_scheme(described, TEN.ids)
    vector_L = np.arange(ROWS) - 1000
    agreement, challenge = b"a" * 32, b"c" * 32
    boxes = {site: deal_shares(dealing, site, vector_L, os.urandom) for site in TEN.ids}
    proofs = {site: deal_norm_proof(dealing, vector_L, agreement, os.urandom) for site in TEN.ids} if strict else {}
    found = answers(dealing, boxes, proofs, agreement, challenge)
    others = answers(dealing, boxes, proofs, agreement, b"d" * 32)
    assert np.array_equal(found[0], others[0])
    for part, other in zip(found[1:], others[1:], strict=True):
        assert not (part == other).any()
    assert len(found[3]) == (10 if strict else 0)
    if strict:
        assert (found[3] != answers(dealing, boxes, proofs, b"b" * 32, challenge)[3]).all()

    # The degree test of one dealer, as it is defined.
    tested = [*boxes[TEN.ids[4]][0][:ROWS].tolist(), *(proofs[TEN.ids[4]][0].tolist() if strict else ())]
    assert len(tested) == ROWS + proof_elements(proof_width(described))
    words = np.frombuffer(keystream(challenge + b"degrees", 8 * len(tested)), "<u8") & np.uint64(P)
    mask = int(boxes[TEN.ids[4]][0][ROWS])
    expected = (sum(a * b for a, b in zip(tested, words.tolist(), strict=True)) + mask) % P
    assert int(found[1][4]) == expected


def test_mask_dealers_are_those_with_the_lowest_digests() -> None:
    described = sketched(TEN)
    digests = sorted((hashlib.sha256(described.sid + site).digest(), site) for site in TEN.ids)
    assert build_scheme(described, TEN.ids).mask_dealers == tuple(sorted(site for _, site in digests[:4]))  # T + 1 + D


def test_agreements_are_about_all_that_was_sent() -> None:
    sid, view = b"s" * 32, b"v" * 32
    messages = [SignedMessage(Kind.DEAL, sid, site, b"body", bytes(64)) for site in TEN.ids]
    listed = (10).to_bytes(4, "big") + b"".join(message.to_bytes() for message in messages)
    agreement = hashlib.sha256(b"fl-sa/v1/deals" + sid + view + listed).digest()
    assert hash_deals(sid, view, messages) == agreement
    assert (
        hash_proofs(sid, agreement, messages) == hashlib.sha256(b"fl-sa/v1/proofs" + sid + agreement + listed).digest()
    )
    selection = Selection({b"b" * 16: 1, b"a" * 16: 2})
    written = (2).to_bytes(4, "big") + b"a" * 16 + (2).to_bytes(4, "big") + b"b" * 16 + (1).to_bytes(4, "big")
    expected = hashlib.sha256(b"fl-sa/v1/select" + sid + agreement + written).digest()
    assert hash_selection(sid, agreement, selection) == expected
