"""Distributed DP: integer noise that each site adds to its quantised update before masking.

Each site adds noise of variance (z·s·C)² / (n_min - c). A sum of n_min or more updates then has noise of variance at
least (z·s·C)² that is unknown to the server and c colluders (Kairouz et al. 2021; Agarwal et al. 2021).

z is the noise multiplier, s the quantisation steps per unit, C the clip norm, and n_min the fewest sites in a sum.
Shape suffixes: D w-bit integers ("words") of an update, B a chunk of them.
"""

from __future__ import annotations

import math
import threading
from fractions import Fraction

import numpy as np

from ... import events
from ...mechanisms import discrete as inverse
from ...mechanisms.discrete import InverseTable, discrete_gaussian_table, skellam_table
from ...secrets import Secret
from ..crypto.keys import derive
from ..crypto.prg import KEYSTREAM_BYTES, Keystream, Ring, Words, make_keystream_buffer
from ..crypto.quantise import choose_scale, fits_ring
from .descriptor import Noise, SessionDescriptor

_CHUNK_WORDS = KEYSTREAM_BYTES // 8

_TABLE_LOCK = threading.Lock()


def total_variance(session: SessionDescriptor) -> Fraction:
    """Return μ = (z·s·C)², the guaranteed variance of the honest survivors' noise, in squared steps."""
    return _variance(session.noise_multiplier, session.scale, session.clip_norm)


def site_variance(session: SessionDescriptor) -> Fraction:
    """Return the variance that each site adds, μ / (n_min - c). Requires at least one honest survivor."""
    return total_variance(session) / session.honest_survivors


def check_noise(session: SessionDescriptor) -> str:
    """Return why the session cannot provide its configured noise, or "" if it can."""
    if session.noise is Noise.NONE:
        return ""
    if session.honest_survivors < 1:
        return (
            f"{session.colluders} of {session.needed_survivors} sites may collude, so no honest site would be left "
            "to add DP noise"
        )
    variance = site_variance(session)
    minimum = inverse.MIN_DEVIATION if session.noise is Noise.SKELLAM else events.MIN_DEVIATION
    if minimum**2 <= variance <= inverse.MAX_DEVIATION**2:
        return ""
    expected = f"expected {minimum} to {inverse.MAX_DEVIATION:.0f}"
    return (
        f"the DP noise of one site has a standard deviation of {math.sqrt(variance):.6g} quantisation steps, {expected}"
    )


def choose_noisy_scale(num_sites: int, honest_survivors: int, clip_norm: float, noise_multiplier: float) -> float:
    """Return the largest power-of-two scale at which the noise can be sampled and the sum fits 32-bit words.

    If there is none, return 1; ``check_noise`` or the ring check then reports the problem.
    """
    scale = choose_scale(num_sites, clip_norm)

    def too_fine() -> bool:
        variance = _variance(noise_multiplier, scale, clip_norm) / honest_survivors
        summed = math.sqrt(variance * num_sites)
        holds = fits_ring(Ring.W32, num_sites, scale, clip_norm, noise_deviation=summed)
        return variance > inverse.MAX_DEVIATION**2 or not holds

    while scale > 1 and too_fine():
        scale /= 2
    return scale


def _variance(noise_multiplier: float, scale: float, clip_norm: float) -> Fraction:
    return (Fraction(noise_multiplier) * Fraction(scale) * Fraction(clip_norm)) ** 2


def noise_table(session: SessionDescriptor) -> InverseTable | None:
    """Return the sampling table for a site's noise, or None in a session without noise.

    Raises:
        ConfigError: the session fails ``check_noise``.
    """
    if session.noise is Noise.NONE:
        return None
    make = skellam_table if session.noise is Noise.SKELLAM else discrete_gaussian_table
    with _TABLE_LOCK:  # building takes seconds, so sites in threads of one process wait for the cached table
        return make(site_variance(session))


def add_noise(words_D: Words, session: SessionDescriptor, seed: Secret) -> None:
    """Add this site's noise, if the session has any, in place and modulo 2^w.

    The noise is determined by ``seed`` and the session, so a restarted site adds the same noise. Fresh noise on the
    same update would be a second release.
    """
    if (table := noise_table(session)) is not None:
        add_samples(words_D, table, session.sid, seed, "noise")


def add_samples(words_D: Words, table: InverseTable, sid: bytes, seed: Secret, label: str, factor: int = 1) -> None:
    """Add ``factor`` times a sample to each word, in place and modulo 2^w. Each label gives independent samples."""
    stream, ties = (Keystream(derive(sid, seed, name)) for name in (label, f"{label}/ties"))
    buffer, tie_buffer = make_keystream_buffer(), make_keystream_buffer()

    def tie_words(count: int) -> Words:
        ties.read_into(tie_buffer, 8 * count)
        return tie_buffer[: 8 * count].view("<u8")

    for start in range(0, len(words_D), _CHUNK_WORDS):
        words_B = words_D[start : start + _CHUNK_WORDS]
        stream.read_into(buffer, 8 * len(words_B))
        noise_B = table.values(buffer[: 8 * len(words_B)].view("<u8"), tie_words)
        np.add(words_B, (factor * noise_B).astype(words_D.dtype), out=words_B)
