"""Gossip methods that exchange full models: D-PSGD, Epidemic Learning and push-sum.

x_i is site i's model of D values (shape suffix D). W_ij and P_ij are the weights that site i gives to site j.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from fractions import Fraction

from .means import extract_models, initialise_from_peers, mean, mix_with_neighbours
from .state import JOINING, GossipMessage, GossipState
from .topology import Graph
from .weights import metropolis_weights, push_sum_weights


@dataclass(frozen=True, slots=True)
class MetropolisAverage:
    """Neighbour averaging with Metropolis-Hastings weights (D-PSGD: Lian et al. 2017, algorithm 1).

    x_i ← Σ_j W_ij x_j. Only links that delivered in both directions count, which preserves the global mean.
    """

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002
        """Return the full model."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """See ``GossipMethod.mix``."""
        if not state.ready:
            return initialise_from_peers(received)
        weights = metropolis_weights(delivered, me)
        models = {name: model_D for name, model_D in extract_models(received).items() if name in weights}
        return replace(state, values_D=mix_with_neighbours(state.values_D, me, models, weights))


@dataclass(frozen=True, slots=True)
class EpidemicAverage:
    """Unweighted mean of a site's own and all received models (de Vos et al. 2023, algorithm 1).

    One-way deliveries count, so the global mean is preserved only in expectation.
    """

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002
        """Return the full model."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:  # noqa: ARG002
        """See ``GossipMethod.mix``."""
        if not state.ready:
            return initialise_from_peers(received)
        models = extract_models(received)
        weights = dict.fromkeys(models, Fraction(1, len(models) + 1))
        return replace(state, values_D=mix_with_neighbours(state.values_D, me, models, weights))


@dataclass(frozen=True, slots=True)
class PushSum:
    """Push-sum averaging (stochastic gradient push: Assran et al. 2019, algorithm 1).

    w_i ← Σ_j P_ij w_j and x_i ← Σ_j P_ij w_j x_j / w_i. Each site splits its mass w evenly among itself and the sites
    that it reached; the departing sites in ``left`` keep none. P is column-stochastic, so mass is conserved and the
    models converge to the exact mean of all past and present sites, even over one-way or intermittent links.
    """

    left: frozenset[str] = frozenset()

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002
        """Return the full model and its mass. The mass is split later, once the deliveries are known."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """See ``GossipMethod.mix``. A joining site receives its first mass from its peers."""
        messages = {**received, me: state.whole}
        shares, models = push_sum_weights(delivered, me, self.left), extract_models(messages)
        masses = {name: float(shares.get(name, 0)) * messages[name].weight for name in models}
        total = sum(masses.values())
        if not total:
            return JOINING
        return replace(
            state, values_D=mean(models, {name: mass / total for name, mass in masses.items()}), weight=total
        )
