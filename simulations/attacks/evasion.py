"""Attacks on the rule "agreement" by sites that know the honest updates up to their noise.

Shape suffixes: D trainable values, G groups of tensors, H honest sites, N all sites. ``sizes`` are those of the groups.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

import numpy as np

from ...aggregators.decision import GroupedSum
from ...aggregators.geometry import GroupGeometry
from ...aggregators.rules.agreement import Agreement
from ...core.name_lookup import require_parameters
from .knowledge import Reals

# Lengths relative to that of the harmful direction.
_COVERS = (0, 0.15, 0.3, 0.45, 0.6, 0.8, 1.0, 1.5)
_NOISES = (0, 1, 3)
_FRAMING_COVER = 0.7
# The search plans with a score this much higher. It fits its own draw of the noise, and so underestimates its score.
_CAUTION = 0.5


class Evasion:
    """A greedy search against the rule, which keeps its own estimate of the sites' scores.

    Args:
        parameters: The run's ``aggregator.parameters``, which select the version of the rule.
        keeps_weight: Choose only among the disguises that leave the attackers the most weight.
    """

    def __init__(
        self, num_attackers: int, parameters: Mapping[str, Any] | None = None, *, keeps_weight: bool = False
    ) -> None:
        options = {**(parameters or {}), "f": num_attackers}
        require_parameters("aggregator 'agreement'", Agreement, options)
        self._rule = Agreement(**options)
        self._keeps_weight = keeps_weight
        self._scores_N: Reals = np.zeros(())

    def disguise(self, harm_D: Reals, signals_HD: Reals, noise: float, sizes: Sequence[int], seed: int) -> Reals:
        """Add as much honest work and noise to ``harm_D`` as maximises the attackers' push along it.

        ``noise`` is the standard deviation of an honest update's noise.
        """
        generator = np.random.default_rng(seed)
        honest_HD = signals_HD + generator.normal(0, noise, signals_HD.shape)
        longest_D = np.abs(honest_HD).max(axis=0)
        parts = (harm_D, signals_HD.sum(axis=0), generator.normal(size=len(harm_D)))
        harm_D, cover_D, noise_D = (match_norms(part_D, longest_D, sizes) for part_D in parts)
        scores_N = np.broadcast_to(self._scores_N, len(honest_HD) + self._rule.f)
        cautious_N = scores_N.copy()
        cautious_N[len(honest_HD) :] += _CAUTION
        trials = []
        for cover, hiding in product(_COVERS, _NOISES):
            row_D = match_norms(harm_D + cover * cover_D + hiding * noise_D, longest_D, sizes)
            key, _ = self._rate(honest_HD, row_D, harm_D, sizes, cautious_N)
            trials.append((key, row_D))
        _, best_D = max(trials, key=lambda trial: trial[0])
        _, self._scores_N = self._rate(honest_HD, best_D, harm_D, sizes, scores_N)
        return best_D

    def _rate(
        self, honest_HD: Reals, row_D: Reals, harm_D: Reals, sizes: Sequence[int], scores_N: Reals
    ) -> tuple[tuple[float, ...], Reals]:
        """Return a sort key for the attackers' success in a round, and the scores after it."""
        ends = np.cumsum(sizes)[:-1]
        groups = np.split(np.vstack([honest_HD, *[row_D] * self._rule.f]), ends, axis=1)
        products_GNN = np.array([group @ group.T for group in groups])
        norms_GN = np.sqrt(products_GNN.diagonal(axis1=1, axis2=2))
        divisors_GN = np.where(norms_GN > 0, norms_GN, 1)
        geometry = GroupGeometry(tuple(sizes), norms_GN, products_GNN / divisors_GN[:, None] / divisors_GN[..., None])
        decision = self._rule.judge_groups(geometry, scores_N)
        assert isinstance(decision.combination, GroupedSum)  # noqa: S101  (see ``GroupRule``)
        weights_N = decision.combination.weights_N
        pushes_GN = np.array([group @ harm for group, harm in zip(groups, np.split(harm_D, ends), strict=True)])
        push = float((pushes_GN * decision.combination.factors_GN * weights_N).sum())
        key = (weights_N[-1] / weights_N.max(), push) if self._keeps_weight else (push,)
        return key, np.asarray(decision.scores_N)


def frame_site(signals_HD: Reals, sizes: Sequence[int]) -> Reals:
    """Return a direction that opposes the first honest site and agrees with the rest, so that it looks the worst."""
    victim_D = signals_HD[0]
    return np.asarray(_FRAMING_COVER * match_norms(signals_HD[1:].sum(axis=0), victim_D, sizes) - victim_D)


def match_norms(values_D: Reals, like_D: Reals, sizes: Sequence[int]) -> Reals:
    """Scale each group of ``values_D`` to its norm in ``like_D``. A group of zeros stays as it is."""
    ends = np.cumsum(sizes)[:-1]
    pairs = zip(np.split(values_D, ends), np.split(like_D, ends), strict=True)
    return np.concatenate([part * np.linalg.norm(like) / (np.linalg.norm(part) or 1) for part, like in pairs])
