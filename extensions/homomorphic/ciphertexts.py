"""BFV ciphertexts as arrays of residues: their parameters, their fixed-size encoding and their sum.

Nothing here needs a key or TenSEAL, so the server never passes an upload to a native parser.

Shape suffixes: P the two polynomials of a ciphertext, Q the primes, N the coefficients.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from ...errors import Corrupt

Residues: TypeAlias = npt.NDArray[np.int64]

# The three primes have 109 bits, the most that the Homomorphic Encryption Standard allows at 128-bit security.
NUM_SLOTS: Final = 4096
PRIMES: Final = (1099511390209, 1099511480321)
KEY_PRIME: Final = 536813569  # SEAL reserves its last prime for keys
PLAIN_MODULUS: Final = 1152921504606830593  # just below 2^60

SHAPE: Final = (2, len(PRIMES), NUM_SLOTS)
_RESIDUE_BYTES: Final = 5
CIPHERTEXT_BYTES: Final = 2 * len(PRIMES) * NUM_SLOTS * _RESIDUE_BYTES
_PRIMES_Q1: Final = np.array(PRIMES, np.int64)[:, None]


def pack_ciphertext(residues_PQN: Residues) -> bytes:
    """Encode each residue in five little-endian bytes."""
    return residues_PQN.astype("<i8").reshape(-1, 1).view(np.uint8)[:, :_RESIDUE_BYTES].tobytes()


def unpack_ciphertext(data: bytes) -> Residues:
    """Invert ``pack_ciphertext``. Raise Corrupt if the size is wrong or a residue is not reduced."""
    if len(data) != CIPHERTEXT_BYTES:
        raise Corrupt(f"a ciphertext has {len(data)} bytes, expected {CIPHERTEXT_BYTES}")
    padded = np.zeros((len(data) // _RESIDUE_BYTES, 8), np.uint8)
    padded[:, :_RESIDUE_BYTES] = np.frombuffer(data, np.uint8).reshape(-1, _RESIDUE_BYTES)
    residues_PQN = padded.view("<i8").reshape(SHAPE)
    if (residues_PQN >= _PRIMES_Q1).any():
        raise Corrupt("a ciphertext has a coefficient that exceeds its modulus")
    return residues_PQN


def reduce_sum(total_PQN: Residues) -> Residues:
    """Turn the integer sum of ciphertexts into the ciphertext of the sum of their plaintexts."""
    return total_PQN % _PRIMES_Q1
