"""Preparation of a rule's input, and mapping of its decision back to the round's updates.

Reference rows are extra inputs, such as a trusted update. "Shares" are input weights that sum to 1.
Shape suffixes: N updates, K valid updates, M mixtures (weighted means from pre-aggregation), S sampled columns.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from ..errors import InvalidUpdate, TooFewExamples
from .compute.engine import find_non_finite_rows, gather_columns, squared_distances
from .compute.rows import Rows, ScaledRows, select_rows, stack_rows
from .compute.workers import Threads
from .decision import Combination, Coordinatewise, Decision, WeightedSum
from .geometry import Geometry, multiply_matrices
from .preaggregation import Bucketing, NearestNeighbourMixing, mix_geometry
from .protocols import Rule, SampleRule, is_distance_rule, is_plain_rule, is_sample_rule

Mixing: TypeAlias = NearestNeighbourMixing | Bucketing


@dataclass(frozen=True, slots=True, eq=False)
class RuleInput:
    """Valid updates of a round, with the distances that the rule needs.

    Attributes:
        rows: The scaled updates followed by the reference rows, or the site histories if the rule uses those.
        indices: Indices of the K valid updates among all N.
        factors_K: Scale factor of each valid update.
        num_updates: N, including the removed updates.
        num_references: Number of reference rows.
        geometry: Distances between the rows, set by ``compute_geometry``.
        samples: Distances within each sample of columns, set by ``sample_geometries``.
    """

    rows: Rows
    indices: tuple[int, ...]
    factors_K: npt.NDArray[np.float64]
    num_updates: int
    num_references: int
    geometry: Geometry | None = None
    samples: tuple[Geometry, ...] = ()

    @staticmethod
    def from_rows(
        rows: Rows,
        factors_N: npt.NDArray[np.float64],
        refused: Collection[int],
        reference: Rows | None,
        *,
        history: bool,
    ) -> RuleInput:
        """Build the input from the updates whose indices are not in ``refused``."""
        indices = tuple(index for index in range(rows.num_rows) if index not in refused)
        factors_K = factors_N[list(indices)]
        if history and reference is not None:
            return RuleInput(select_rows(reference, indices), indices, factors_K, rows.num_rows, 0)
        updates = select_rows(rows, indices)
        if (factors_K != 1).any():
            updates = ScaledRows(updates, factors_K)
        if reference is None:
            return RuleInput(updates, indices, factors_K, rows.num_rows, 0)
        return RuleInput(stack_rows(updates, reference), indices, factors_K, rows.num_rows, reference.num_rows)

    def compute_geometry(self, workers: Threads) -> RuleInput:
        """Return a copy with the pairwise distances."""
        return replace(self, geometry=Geometry(squared_distances(self.rows, workers=workers), self.num_references))

    def sample_geometries(self, rule: SampleRule, seed: int, workers: Threads) -> RuleInput:
        """Return a copy with the distances within each of the rule's coordinate samples."""
        num_columns, generator = self.rows.num_columns, np.random.default_rng(seed)
        if rule.coordinates >= num_columns:
            whole = Geometry(squared_distances(self.rows, workers=workers), self.num_references)
            return replace(self, samples=(whole,) * rule.samples)
        samples = []
        for _ in range(rule.samples):
            columns_S = np.sort(generator.choice(num_columns, rule.coordinates, replace=False, shuffle=False))
            sample = gather_columns(self.rows, columns_S)
            samples.append(Geometry(squared_distances(sample, workers=workers), self.num_references))
        return replace(self, samples=tuple(samples))

    def find_non_finite(self, workers: Threads) -> tuple[int, ...]:
        """Return the positions of updates with NaN or infinity, scanning only rows whose norm is not finite.

        Raises:
            InvalidUpdate: A reference row is not finite.
        """
        computed = [geometry for geometry in (self.geometry, *self.samples) if geometry is not None]
        suspects = sorted({k for g in computed for k in np.flatnonzero(~np.isfinite(g.squared_PP[:-1, -1])).tolist()})
        if not suspects:
            return ()
        bad = tuple(suspects[k] for k in find_non_finite_rows(select_rows(self.rows, suspects), workers=workers))
        if any(position >= len(self.indices) for position in bad):
            raise InvalidUpdate("the aggregation rule's reference update has a value that is not finite")
        return bad

    def without(self, positions: Collection[int]) -> RuleInput:
        """Return a copy without the updates at these positions."""
        if not positions:
            return self
        kept = [position for position in range(self.rows.num_rows) if position not in positions]
        updates = kept[: len(self.indices) - len(positions)]
        return replace(
            self,
            rows=select_rows(self.rows, kept),
            indices=tuple(self.indices[position] for position in updates),
            factors_K=self.factors_K[updates],
            geometry=self.geometry and self.geometry.without(positions),
            samples=tuple(sample.without(positions) for sample in self.samples),
        )

    def decide(self, rule: Rule, pre: tuple[Mixing, ...], shares_N: npt.NDArray[np.float64], seed: int) -> Decision:
        """Run pre-aggregation and the rule, and return a decision over all N updates. Each gets its mixture's score.

        Raises:
            TooFewUpdates: There are too few updates for the rule or a pre-aggregation step.
            TooFewExamples: The valid updates were trained on no examples.
        """
        mix_MK, mixture_K = np.eye(len(self.indices)), np.arange(len(self.indices))
        geometry = self.geometry
        for number, step in enumerate(pre, 1):
            step_MM = step.mix(len(mix_MK), geometry, seed)
            mix_MK = multiply_matrices(step_MM, mix_MK)
            if isinstance(step, Bucketing):  # nearest-neighbour mixing preserves positions
                mixture_K = np.argmax(step_MM[:, mixture_K] > 0, axis=0)
            needed = is_distance_rule(rule) or any(later.needs_distances for later in pre[number:])
            geometry = mix_geometry(geometry, step_MM) if geometry and needed else None
        shares_M = multiply_matrices(mix_MK, shares_N[list(self.indices)])
        if not shares_M.any():
            raise TooFewExamples(
                f"the {len(self.indices)} valid updates were trained on no examples",
                hint="check that the sites' data loaders find their data",
            )
        shares_M = shares_M / shares_M.sum()
        if is_plain_rule(rule):
            decision = rule.decide(shares_M)
        elif is_sample_rule(rule):
            samples = [mix_geometry(sample, mix_MK) if pre else sample for sample in self.samples]
            decision = rule.judge_samples(samples, shares_M)
        else:
            assert is_distance_rule(rule)  # noqa: S101  (the only other kind)
            assert geometry is not None  # noqa: S101  (computed for every DistanceRule)
            decision = rule.judge(geometry, shares_M)
        cliques = () if self.geometry is None else self.geometry.cliques
        return replace(
            self._map_decision(decision, mix_MK if pre else None, mixture_K),
            cliques=tuple(tuple(self.indices[k] for k in clique) for clique in cliques),
        )

    def _map_decision(
        self, decision: Decision, mix_MK: npt.NDArray[np.float64] | None, mixture_K: npt.NDArray[np.intp]
    ) -> Decision:
        combination = self._map_combination(decision.combination, mix_MK)
        selected = tuple(index for index in combination.used if index < self.num_updates)
        scores_N = None
        if decision.scores_N is not None:
            scores_N = np.full(self.num_updates, np.inf)
            scores_N[list(self.indices)] = decision.scores_N[mixture_K]
        return Decision(combination, selected, scores_N)

    def _map_combination(self, combination: Combination, mix_MK: npt.NDArray[np.float64] | None) -> Combination:
        """Express a combination of the mixed rows as one of the N original updates."""
        indices, K = list(self.indices), len(self.indices)
        match combination:
            case WeightedSum(weights_M):
                num_mixed = K if mix_MK is None else len(mix_MK)
                weights_K = (
                    weights_M[:num_mixed] if mix_MK is None else multiply_matrices(weights_M[:num_mixed], mix_MK)
                )
                weights_N = np.zeros(self.num_updates)
                weights_N[indices] = weights_K * self.factors_K
                return WeightedSum(np.concatenate([weights_N, weights_M[num_mixed:]]))
            case Coordinatewise(statistic, taken, _):
                if mix_MK is None and (self.factors_K == 1).all():
                    return Coordinatewise(statistic, tuple(self.indices[k] for k in taken))
                mix_MK = np.eye(K) if mix_MK is None else mix_MK
                mix_MN = np.zeros((len(mix_MK), self.num_updates))
                mix_MN[:, indices] = mix_MK * self.factors_K
                return Coordinatewise(statistic, taken, mix_MN)
