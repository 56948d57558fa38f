"""Aggregation decisions from distances and norms alone, for updates hidden by secure aggregation.

f is the number of Byzantine updates that the rule tolerates.
Shape suffixes: N updates, K updates within the norm bound.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ..errors import ConfigError
from .aggregator import Aggregator, find_over_norm
from .decision import Decision, WeightedSum
from .geometry import Geometry
from .protocols import DistanceRule, PlainRule


def decide_by_distances(aggregator: Aggregator, geometry: Geometry, *, num_refused: int = 0) -> Decision:
    """Select and weight updates like ``Aggregator.decide``, using only their geometry.

    Args:
        aggregator: Its rule must return a weighted sum. All updates get the same input weight.
        geometry: Squared distances between the N updates and the origin.
        num_refused: Number of further updates already removed as invalid.

    Raises:
        ConfigError: The rule or its preprocessing needs the updates themselves.
        TooFewUpdates: Too few valid updates remain for the rule.
        InvalidUpdate: More updates are invalid than the rule tolerates.
    """
    rule, n, limit = aggregator.rule, geometry.num_updates, aggregator.reject_norm
    if aggregator.pre or aggregator.clip_norm is not None or not isinstance(rule, DistanceRule | PlainRule):
        raise ConfigError(
            f"{aggregator.name} as configured needs more than the distances between updates, which are all that "
            "this secure aggregation mode gives it",
            hint="use a distance-based rule, without aggregator.pre or aggregator.clip_norm",
        )
    norms_N = geometry.norms_N
    refused = {} if limit is None else find_over_norm(norms_N, limit)
    # With f = 0, reject_norm is the only defence, so the updates that it removes do not count against f.
    adjusted = aggregator.without(num_refused + (len(refused) if rule.f != 0 else 0), n + num_refused)
    kept = [index for index in range(n) if index not in refused]
    adjusted.require(len(kept))
    shares_K, adjusted_rule = np.full(len(kept), 1 / len(kept)), adjusted.rule
    if isinstance(adjusted_rule, DistanceRule):
        decision = adjusted_rule.judge(geometry.without(refused.keys()), shares_K)
    else:
        assert isinstance(adjusted_rule, PlainRule)  # noqa: S101  (checked above)
        decision = adjusted_rule.decide(shares_K)
    if not isinstance(decision.combination, WeightedSum):
        raise ConfigError(
            f"{aggregator.name} needs more than a weighted sum of the updates, so it cannot run on hidden updates"
        )
    weights_N, scores_N = np.zeros(n), None
    weights_N[kept] = decision.combination.weights_N[: len(kept)]
    if decision.scores_N is not None:
        scores_N = np.full(n, np.inf)
        scores_N[kept] = decision.scores_N
    chosen = tuple(kept[index] for index in decision.selected)
    return replace(decision, combination=WeightedSum(weights_N), selected=chosen, scores_N=scores_N, refused=refused)
