"""Secret-shared updates and their holders' responses, for tests that tamper with either."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from dense_reference import degree_answers, hidden_blocks
from foedus.extensions.frozen_modes.sharing.field import Elements, Stream, from_integers
from foedus.extensions.frozen_modes.sharing.norm_proof import compute_norm_checks, decompose_bits, project_rows
from foedus.extensions.frozen_modes.sharing.packing import (
    Packing,
    append_random_rows,
    deal,
    deal_degree_masks,
    deal_vanishing_masks,
)
from hypothesis import strategies as st


def stream(seed: str) -> Stream:
    """The same bytes for the same seed."""
    cipher = Cipher(algorithms.AES(hashlib.sha256(seed.encode()).digest()), modes.CTR(bytes(16))).encryptor()
    return lambda count: cipher.update(bytes(count))


@st.composite
def packings(draw: st.DrawFn) -> Packing:
    """Packings for up to some twenty holders, at their least number of holders or a little above."""
    blocks, colluders = draw(st.integers(1, 4)), draw(st.integers(1, 3))
    dropouts, liars = draw(st.integers(0, 2)), draw(st.integers(0, 2))
    needed = 2 * (colluders + blocks - 1) + 1 + dropouts + 2 * liars
    return Packing(needed + draw(st.integers(0, 2)), blocks, colluders, dropouts, liars)


@dataclass(slots=True)
class Dealt:
    """Everything dealt in a round, by dealer and holder."""

    packing: Packing
    blocks: list[Elements]
    shares_NHL: Elements
    degree_NH: Elements
    vanishing_NH: Elements
    bits_NHB: Elements
    width: int = 0
    challenge: str = "challenge"

    @property
    def dealers(self) -> int:
        return len(self.shares_NHL)

    def prove_short(self, width: int) -> None:
        """Deal the bits of every dealer's projections."""
        self.width = width
        for dealer, blocks in enumerate(self.blocks):
            own = project_rows(blocks[: self.packing.blocks], stream(self.challenge))
            self.share_bits(dealer, decompose_bits(own, width))

    def share_bits(self, dealer: int, bits_KB: Elements) -> None:
        if not self.bits_NHB.size:
            self.bits_NHB = np.zeros((self.dealers, self.packing.holders, bits_KB.shape[1]), np.uint64)
        self.bits_NHB[dealer] = deal(self.packing, append_random_rows(self.packing, bits_KB, os.urandom))

    def degrees(self, holders: Iterable[int]) -> Elements:
        columns = (self.shares_NHL, self.bits_NHB, self.degree_NH)
        return np.array([degree_answers(*(dealt[:, j] for dealt in columns), stream("rho")) for j in holders])

    def shortness(self, holders: Iterable[int]) -> Elements:
        answers = []
        for j in holders:
            projected = project_rows(self.shares_NHL[:, j], stream(self.challenge))
            answers.append(
                compute_norm_checks(projected, self.bits_NHB[:, j], self.vanishing_NH[:, j], self.width, stream("rho"))
            )
        return np.array(answers)


def dealt(packing: Packing, updates: np.ndarray | list[Elements]) -> Dealt:
    """Every holder deals one update, of int64 or of field elements."""
    vectors = [update if update.dtype == np.uint64 else from_integers(update) for update in updates]
    n = len(vectors)
    blocks = [hidden_blocks(packing, vector, os.urandom) for vector in vectors]
    return Dealt(
        packing,
        blocks,
        np.array([deal(packing, rows) for rows in blocks]),
        deal_degree_masks(packing, n, os.urandom).T.copy(),
        deal_vanishing_masks(packing, n, os.urandom).T.copy(),
        np.zeros((n, packing.holders, 0), np.uint64),
    )
