"""Gaussian noise on a grid, from a secret stream of which every part can be made again.

Shape suffix: C some coordinates of a sum, one after the other.
"""

from __future__ import annotations

import hashlib
import math
import os

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

GRID_STEPS = float(1 << 30)  # per standard deviation
ROUNDING = 2.0**-10  # of the clip norm: what float32 norms, and sums of up to 8192, may add to the sensitivity
CHUNK = 1 << 16  # coordinates, so that a chunk's words stay in the cache

Doubles = npt.NDArray[np.float64]


def fresh_secret() -> bytes:
    """The key of some noise, from the operating system."""
    return os.urandom(32)


def to_grid(sums_C: Doubles, deviation: float) -> None:
    """Sums become whole numbers of grid steps, in place, so that all sums give the same set of values.

    Which of them float arithmetic leaves out would otherwise say something of the sum (Mironov 2012, "On significance
    of the least significant bits for differential privacy"). A step is ``deviation`` / ``GRID_STEPS``.
    """
    np.divide(sums_C, deviation / GRID_STEPS, out=sums_C)
    np.rint(sums_C, out=sums_C)


def from_grid(steps_C: Doubles, deviation: float) -> None:
    """The reverse, after noise was added."""
    np.multiply(steps_C, deviation / GRID_STEPS, out=steps_C)


def add_noise(steps_C: Doubles, secret: bytes, name: str, *, start: int = 0, sign: int = 1) -> None:
    """Add a Gaussian of ``GRID_STEPS`` steps, rounded to whole ones, to every coordinate, in place.

    The same secret and name give each coordinate the same noise, whichever are asked for together: AES-256 in counter
    mode, whose i-th block makes coordinates 2i and 2i + 1 (Box and Muller 1958). Tails end beyond 9.4 standard
    deviations.

    Args:
        steps_C: the coordinates from ``start`` on.
        secret: of 32 bytes.
        name: other names are other noise.
        sign: 1, or -1 to take the noise away again.
    """
    key = hashlib.blake2b(name.encode(), key=secret, digest_size=32).digest()
    for first in range(0, len(steps_C), CHUNK):
        part_C = steps_C[first : first + CHUNK]
        part_C += sign * np.rint(_normal(key, start + first, len(part_C)) * GRID_STEPS)


def deviation(noise_multiplier: float, clip_norm: float, num_coordinates: int) -> float:
    """The standard deviation to add: σC, and what makes up for sums that were rounded.

    Two neighbouring sums of float32 values, each rounded to the grid, lie at most C (1 + ``ROUNDING``) + √d * grid
    apart, so the noise has σ times that: for a billion coordinates .01 % more.
    """
    slack = ROUNDING + noise_multiplier * math.sqrt(num_coordinates) / GRID_STEPS
    return noise_multiplier * clip_norm * (1 + slack)


def _normal(key: bytes, start: int, count: int) -> Doubles:
    """Standard normal values of the coordinates from ``start`` on."""
    first, last = start // 2, (start + count + 1) // 2
    stream = Cipher(algorithms.AES256(key), modes.CTR(first.to_bytes(16, "big"))).encryptor()
    words_P2 = np.frombuffer(stream.update(bytes(16 * (last - first))), dtype="<u8").reshape(-1, 2)
    radii_P = np.sqrt(-2 * np.log((words_P2[:, 0] + 0.5) * 2.0**-64))
    angles_P = (words_P2[:, 1] >> np.uint64(11)) * (math.tau * 2.0**-53)
    values_P2 = np.stack([radii_P * np.cos(angles_P), radii_P * np.sin(angles_P)], axis=1)
    return values_P2.reshape(-1)[start - 2 * first :][:count]
