"""Gaussian noise on a fixed grid, drawn from a seekable cryptographic stream.

Shape suffixes: C consecutive coordinates, P pairs of coordinates.
"""

from __future__ import annotations

import hashlib
import math
import os

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

GRID_STEPS = float(1 << 30)  # per standard deviation
ROUNDING = 2.0**-10  # relative sensitivity margin for float32 norms and sums of up to 8192 terms
CHUNK = 1 << 16  # coordinates, so that a chunk's words stay in the cache

Doubles = npt.NDArray[np.float64]


def fresh_secret() -> bytes:
    """Return a new noise key from the operating system's random generator."""
    return os.urandom(32)


def to_grid(sums_C: Doubles, deviation: float) -> None:
    """Convert sums in place to integer numbers of grid steps of size ``deviation / GRID_STEPS``.

    All inputs then share one set of possible outputs. Otherwise the gaps between floating-point results would leak the
    input (Mironov 2012, "On significance of the least significant bits for differential privacy").
    """
    np.divide(sums_C, deviation / GRID_STEPS, out=sums_C)
    np.rint(sums_C, out=sums_C)


def from_grid(steps_C: Doubles, deviation: float) -> None:
    """Convert grid steps back to the original units, in place."""
    np.multiply(steps_C, deviation / GRID_STEPS, out=steps_C)


def add_noise(steps_C: Doubles, secret: bytes, name: str, *, start: int = 0, sign: int = 1) -> None:
    """Add rounded Gaussian noise with a standard deviation of ``GRID_STEPS`` to every coordinate, in place.

    A coordinate's noise depends only on the secret, the name and its index: block i of AES-256-CTR gives coordinates 2i
    and 2i + 1 (Box and Muller 1958). The tails are cut off beyond 9.4 standard deviations.

    Args:
        steps_C: The coordinates from ``start`` on, in grid steps.
        secret: A 32-byte key.
        name: Stream label. Different labels give independent noise.
        sign: 1 to add the noise, or -1 to subtract it.
    """
    key = hashlib.blake2b(name.encode(), key=secret, digest_size=32).digest()
    for first in range(0, len(steps_C), CHUNK):
        part_C = steps_C[first : first + CHUNK]
        part_C += sign * np.rint(_sample_normal(key, start + first, len(part_C)) * GRID_STEPS)


def deviation(noise_multiplier: float, clip_norm: float, num_coordinates: int) -> float:
    """Return the standard deviation σC (noise multiplier times clip norm) for d coordinates, enlarged for rounding.

    After rounding to the grid, neighbouring float32 sums differ by at most C (1 + ``ROUNDING``) + √d grid steps. For a
    billion coordinates, the grid term adds about 0.003% per unit of σ.
    """
    slack = ROUNDING + noise_multiplier * math.sqrt(num_coordinates) / GRID_STEPS
    return noise_multiplier * clip_norm * (1 + slack)


def _sample_normal(key: bytes, start: int, count: int) -> Doubles:
    """Return standard normal samples for ``count`` coordinates from ``start`` on."""
    first, last = start // 2, (start + count + 1) // 2
    stream = Cipher(algorithms.AES256(key), modes.CTR(first.to_bytes(16, "big"))).encryptor()
    words_P2 = np.frombuffer(stream.update(bytes(16 * (last - first))), dtype="<u8").reshape(-1, 2)
    radii_P = np.sqrt(-2 * np.log((words_P2[:, 0] + 0.5) * 2.0**-64))
    angles_P = (words_P2[:, 1] >> np.uint64(11)) * (math.tau * 2.0**-53)
    values_P2 = np.stack([radii_P * np.cos(angles_P), radii_P * np.sin(angles_P)], axis=1)
    return values_P2.reshape(-1)[start - 2 * first :][:count]
