"""Quantisation of updates is unbiased, respects the range and norm bounds, and rejects invalid updates."""

from __future__ import annotations

import math

import numpy as np
import pytest
from foedus.errors import InvalidUpdate
from foedus.privacy.secagg.crypto import quantise as module
from foedus.privacy.secagg.crypto.prg import Keystream, Ring, make_keystream_buffer
from foedus.privacy.secagg.crypto.quantise import (
    choose_ring,
    fits_ring,
    largest_coordinate,
    norm_bound,
    quantise,
)
from foedus.privacy.secrets import Secret
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

SEED = Secret(b"q" * 32)
SETTINGS = {"scale": 100.0, "clip_norm": 2.0, "ring": Ring.W32, "seed": SEED}


def test_words_are_those_of_the_definition() -> None:
    """⌊s v + u⌋ with u the next words of the keystream over 2^32, in Python's own numbers."""
    update_D = np.array([0.5, -0.25, 1e-4, 0.0, -1.0], np.float32)
    buffer = make_keystream_buffer()
    Keystream(SEED).read_into(buffer, 20)
    dither = [word / 2**32 for word in buffer[:20].view("<u4").tolist()]
    expected = [math.floor(100.0 * float(v) + u) for v, u in zip(update_D, dither, strict=True)]
    assert quantise(update_D, **SETTINGS).view("<i4").tolist() == expected


@settings(max_examples=60, deadline=None)
@given(
    update_D=arrays(np.float32, st.integers(1, 50), elements=st.floats(-1e6, 1e6, width=32)),
    scale=st.floats(0.5, 1e5),
    clip_norm=st.floats(1e-3, 1e3),
    seed=st.binary(min_size=32, max_size=32),
)
def test_words_stay_within_their_bounds(update_D: np.ndarray, scale: float, clip_norm: float, seed: bytes) -> None:
    words = quantise(update_D, scale=scale, clip_norm=clip_norm, ring=Ring.W64, seed=Secret(seed)).view("<i8")
    assert np.abs(words).max() <= largest_coordinate(scale, clip_norm)
    assert math.sqrt(sum(int(word) ** 2 for word in words)) <= norm_bound(scale, clip_norm, len(update_D)) * (1 + 1e-12)
    norm = math.sqrt(math.fsum(float(v) ** 2 for v in update_D))
    target = update_D.astype(np.float64) * scale * min(1.0, clip_norm / norm if norm else 1.0)
    assert np.all(np.abs(words - target) <= 1 + 1e-6 * np.abs(target))


def test_rounding_has_no_bias() -> None:
    update_D = np.full(200_000, 0.003, np.float32)
    words = quantise(update_D, scale=100.0, clip_norm=10.0, ring=Ring.W32, seed=SEED).view("<i4")
    p = 100 * float(np.float32(0.003))
    assert set(np.unique(words)) == {0, 1}
    assert abs(words.mean() - p) < 4 * math.sqrt(p * (1 - p) / len(words))


def test_the_same_seed_gives_the_same_words_and_another_does_not() -> None:
    update_D = np.linspace(-0.1, 0.1, 1000, dtype=np.float32)
    first = quantise(update_D, **SETTINGS)
    assert np.array_equal(first, quantise(update_D, **SETTINGS))
    assert not np.array_equal(first, quantise(update_D, **(SETTINGS | {"seed": Secret(b"r" * 32)})))


def test_blocks_do_not_show(monkeypatch: pytest.MonkeyPatch) -> None:
    update_D = np.linspace(-0.01, 0.01, 1003, dtype=np.float32)
    whole = quantise(update_D, **SETTINGS)
    monkeypatch.setattr(module, "_BLOCK", 64)
    assert np.array_equal(whole, quantise(update_D, **SETTINGS))


def test_rounding_is_drawn_again_until_the_norm_is_within_the_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    update_D, draws = np.full(400, 0.005, np.float32), []
    original = module._round_all

    def counted(*arguments: object) -> float:
        draws.append(original(*arguments))  # type: ignore[arg-type]
        return draws[-1]

    monkeypatch.setattr(module, "_round_all", counted)
    bound = float(np.median([math.sqrt(np.sum(_draw(update_D, number) ** 2)) for number in range(41)]))
    monkeypatch.setattr(module, "norm_bound", lambda *_: bound)
    for number in range(20):
        quantise(update_D, **(SETTINGS | {"seed": Secret(bytes([100 + number]) * 32)}))
        assert draws[-1] <= bound
    assert len(draws) > 20


def _draw(update_D: np.ndarray, number: int) -> np.ndarray:
    return quantise(update_D, **(SETTINGS | {"seed": Secret(bytes([number]) * 32)})).view("<i4").astype(float)


def test_an_update_of_nothing_is_clipped_without_a_division_by_zero() -> None:
    assert not quantise(np.zeros(10, np.float32), **SETTINGS).any()


@pytest.mark.parametrize(
    ("update_D", "words"),
    [
        (np.array([1.0, np.nan], np.float32), "not finite"),
        (np.array([np.inf, 1.0], np.float32), "not finite"),
        (np.array([1, 2], np.int64), "int64"),
        (np.array([1.0, 2.0]), "float64"),
        (np.ones((2, 2), np.float32), r"shape \(2, 2\)"),
    ],
)
def test_worthless_updates_are_refused(update_D: np.ndarray, words: str) -> None:
    with pytest.raises(InvalidUpdate, match=words):
        quantise(update_D, **SETTINGS)


def test_the_largest_float32_is_no_infinity() -> None:
    """Squares of great float32 overflow float32; the norm is worked out in doubles."""
    words = quantise(np.array([3e38, -3e38], np.float32), **SETTINGS).view("<i4")
    assert np.abs(words).max() <= 201
    assert words[0] in (141, 142)


@pytest.mark.parametrize("num_sites", [4, 10, 11, 64])
def test_sums_at_the_edge_of_the_ring_do_not_wrap(num_sites: int) -> None:
    """Overflow at ten sites and more, and wrong sums with four, as others had: here the inequality forbids it."""
    for ring in Ring:
        scale = 1.0
        steps = ring.largest // num_sites - 1
        if steps < 1 or steps > 2**50:
            assert steps > 2**50 or not fits_ring(ring, num_sites, scale, 1.0)
            continue
        assert fits_ring(ring, num_sites, scale, float(steps))
        assert not fits_ring(ring, num_sites, scale, float(steps) + 1)
        assert choose_ring(num_sites, scale, float(steps)) <= ring
        update_D = np.array([-np.float32(steps)], np.float32)
        total = np.zeros(1, ring.unsigned)
        plain = 0
        for number in range(num_sites):
            words = quantise(
                update_D,
                scale=scale,
                clip_norm=float(steps),
                ring=ring,
                seed=Secret(bytes([number]) * 32),
            )
            plain += int(words.view(ring.signed)[0])
            total += words
        assert int(total.view(ring.signed)[0]) == plain
        assert abs(plain) <= ring.largest


def test_no_ring_for_a_sum_that_fits_none() -> None:
    assert choose_ring(10, 1024.0, 8.0) is Ring.W32
    assert choose_ring(10, 64.0, 8.0) is Ring.W16
    assert choose_ring(2**20, 2.0**40, 1024.0) is None
