"""Attacks on the rule "agreement" by sites that know the honest updates up to their noise.

Shape suffixes: D trainable values, H honest sites, N all sites. ``sizes`` are those of the groups of tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import numpy as np

from ...aggregators.registry import rule
from .knowledge import Reals

# Lengths relative to that of the harmful direction.
_COVERS = (0, 0.15, 0.3, 0.45, 0.6, 0.8, 1.0, 1.5)
_NOISES = (0, 1, 3)
_FRAMING_COVER = 0.7


class Evasion:
    """A greedy search against the rule, which keeps its own estimate of the sites' scores."""

    def __init__(self, num_attackers: int) -> None:
        self._num_attackers = num_attackers
        self._scores_N: Reals = np.zeros(())

    def disguise(self, harm_D: Reals, signals_HD: Reals, noise: float, sizes: Sequence[int], seed: int) -> Reals:
        """Add as much honest work and noise to ``harm_D`` as maximises the attackers' push along it.

        ``noise`` is the standard deviation of an honest update's noise.
        """
        generator, aggregate = np.random.default_rng(seed), rule("agreement", f=self._num_attackers)
        honest_HD = signals_HD + generator.normal(0, noise, signals_HD.shape)
        longest_D = np.abs(honest_HD).max(axis=0)
        parts = (harm_D, signals_HD.sum(axis=0), generator.normal(size=len(harm_D)))
        harm_D, cover_D, noise_D = (match_norms(part_D, longest_D, sizes) for part_D in parts)
        trials = []
        for cover, hiding in product(_COVERS, _NOISES):
            row_D = match_norms(harm_D + cover * cover_D + hiding * noise_D, longest_D, sizes)
            result = aggregate([*honest_HD, *[row_D] * self._num_attackers], groups=sizes, scores_N=self._scores_N)
            trials.append((float(result.update_D @ harm_D), row_D, np.asarray(result.scores)))
        _, best_D, self._scores_N = max(trials, key=lambda trial: trial[0])
        return best_D


def frame_site(signals_HD: Reals, sizes: Sequence[int]) -> Reals:
    """Return a direction that opposes the first honest site and agrees with the rest, so that it looks the worst."""
    victim_D = signals_HD[0]
    return np.asarray(_FRAMING_COVER * match_norms(signals_HD[1:].sum(axis=0), victim_D, sizes) - victim_D)


def match_norms(values_D: Reals, like_D: Reals, sizes: Sequence[int]) -> Reals:
    """Scale each group of ``values_D`` to its norm in ``like_D``. A group of zeros stays as it is."""
    ends = np.cumsum(sizes)[:-1]
    pairs = zip(np.split(values_D, ends), np.split(like_D, ends), strict=True)
    return np.concatenate([part * np.linalg.norm(like) / (np.linalg.norm(part) or 1) for part, like in pairs])
