"""ClippedGossip: Byzantine-robust gossip that bounds each neighbour's influence.

x_i is site i's model of D values (shape suffix D), and W is the Metropolis-Hastings mixing matrix.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from .means import extract_models, initialise_from_peers, mix_with_neighbours
from .state import GossipMessage, GossipState, Values
from .topology import Graph
from .weights import metropolis_weights

_BLOCK = 1 << 14  # values at a time, so that differences stay in the cache


@dataclass(frozen=True, slots=True)
class ClippedGossip:
    """ClippedGossip (He, Karimireddy & Jaggi 2022).

    x_i ← x_i + Σ_j W_ij (x_j - x_i) min(1, τ_i / ‖x_j - x_i‖). Most of a site's neighbours must be honest. Robustness
    falls with the graph's spectral gap, and the global mean is not preserved exactly.

    Attributes:
        clip: Radius τ. If None, τ_i is the largest distance to a neighbour after ignoring the ``liars`` farthest, so a
            Byzantine neighbour has no more influence than an honest one.
        liars: Number of Byzantine neighbours to tolerate, named after the plan key.
    """

    clip: float | None = None
    liars: int = 1

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002
        """Return the full model."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """See ``GossipMethod.mix``."""
        if not state.ready:
            return initialise_from_peers(received)
        weights = metropolis_weights(delivered, me)
        models = {name: model_D for name, model_D in extract_models(received).items() if name in weights}
        distances = {name: _distance(model_D, state.values_D) for name, model_D in models.items()}
        clip = self._radius(list(distances.values()))
        clipped_weights = {
            name: float(weights[name]) * min(1.0, clip / distance if distance else 1.0)
            for name, distance in distances.items()
        }
        return replace(state, values_D=mix_with_neighbours(state.values_D, me, models, clipped_weights))

    def _radius(self, distances: list[float]) -> float:
        if self.clip is not None:
            return self.clip
        trusted = len(distances) - self.liars
        return sorted(distances)[trusted - 1] if trusted > 0 else 0.0


def _distance(one_D: Values, other_D: Values) -> float:
    squared = 0.0
    for start in range(0, len(one_D), _BLOCK):
        part = slice(start, start + _BLOCK)
        difference = np.subtract(one_D[part], other_D[part], dtype=np.float64)
        squared += float(difference @ difference)
    return math.sqrt(squared)
