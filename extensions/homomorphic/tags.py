"""Authentication of a sum of ciphertexts, which a key holder checks before it decrypts anything.

A tag holds secret random projections of one upload. They are linear, so the tags of a sum's uploads add up to the sum's
own projections. Without this check, the server could craft a ciphertext whose plaintext is the key, and learn that from
the sites' metrics.

Shape suffixes: K projections, Q primes, C the coefficients of a ciphertext for one prime.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from typing import Final

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ...privacy.secagg.crypto.encoding import SITE_ID_BYTES
from ...privacy.secagg.crypto.prg import stream
from ...privacy.secrets import Secret
from .ciphertexts import NUM_SLOTS, PRIMES, Residues

_NUM_PROJECTIONS: Final = 4  # a forgery passes each with a probability of at most 2^-20
_BITS: Final = 20  # of a factor, and of half a residue, so that a ciphertext's products sum to at most 2^53
_MASK: Final = (1 << _BITS) - 1
_NONCE_BYTES: Final = 12
_PRIMES_Q: Final = np.array(PRIMES, np.int64)
TAG_BYTES: Final = _NONCE_BYTES + SITE_ID_BYTES + 8 * _NUM_PROJECTIONS * len(PRIMES) + 16


class Projection:
    """The projections of a sequence of ciphertexts. ``context`` names their round and model."""

    def __init__(self, key: Secret, context: bytes) -> None:
        self._draw = stream(Secret(_derive(key, b"projection", context)))
        self._sealer = AESGCM(_derive(key, b"tag", context))
        self._total_KQ = np.zeros((_NUM_PROJECTIONS, len(PRIMES)), np.int64)

    def update(self, residues_PQN: Residues) -> None:
        """Add the next ciphertext."""
        draws = np.frombuffer(self._draw(4 * _NUM_PROJECTIONS * 2 * NUM_SLOTS), "<u4")
        factors_KC = (draws & _MASK).astype(np.int64).reshape(_NUM_PROJECTIONS, -1)
        residues_CQ = residues_PQN.transpose(0, 2, 1).reshape(-1, len(PRIMES))
        high_KQ = factors_KC @ (residues_CQ >> _BITS) % _PRIMES_Q
        self._total_KQ = (self._total_KQ + (high_KQ << _BITS) + factors_KC @ (residues_CQ & _MASK)) % _PRIMES_Q

    def make_tag(self, site_id: bytes) -> bytes:
        """Return the tag of a site's upload. It is encrypted, because the projections would reveal the factors."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._sealer.encrypt(nonce, site_id + self._total_KQ.astype("<i8").tobytes(), None)

    def is_sum_of(self, tags: Sequence[bytes]) -> bool:
        """Return whether the ciphertexts are the sum of the uploads with these tags, each from another site."""
        try:
            opened = [self._sealer.decrypt(tag[:_NONCE_BYTES], tag[_NONCE_BYTES:], None) for tag in tags]
        except InvalidTag:
            return False
        sites = {tag[:SITE_ID_BYTES] for tag in opened}
        expected_KQ = np.zeros_like(self._total_KQ)
        for tag in opened:
            expected_KQ += np.frombuffer(tag, "<i8", offset=SITE_ID_BYTES).reshape(expected_KQ.shape)
        return len(sites) == len(tags) and np.array_equal(expected_KQ % _PRIMES_Q, self._total_KQ)


def _derive(key: Secret, purpose: bytes, context: bytes) -> bytes:
    return hashlib.shake_256(b"foedus/homomorphic/v1/" + purpose + b"\0" + key.reveal_bytes() + context).digest(32)
