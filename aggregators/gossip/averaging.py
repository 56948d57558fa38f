"""Gossip with whole models: means of mutual neighbours, of whatever came, and of mass that is pushed on."""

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
    """x_i ← Σ_j W_ij x_j with Metropolis-Hastings weights (D-PSGD: Lian et al. 2017, algorithm 1).

    A delivery counts if the one the other way was made as well, so that the mean of all models stays what it was.
    """

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002 (the same for everybody)
        """The whole model."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """As ``Mixing.mix``."""
        if not state.ready:
            return initialise_from_peers(received)
        weights = metropolis_weights(delivered, me)
        models = {name: model_D for name, model_D in extract_models(received).items() if name in weights}
        return replace(state, values_D=mix_with_neighbours(state.values_D, me, models, weights))


@dataclass(frozen=True, slots=True)
class EpidemicAverage:
    """x_i ← the plain mean of x_i and all that came (Epidemic Learning: de Vos et al. 2023, algorithm 1).

    No delivery needs an answer. The mean of all models is kept in expectation alone.
    """

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002 (the same for everybody)
        """The whole model."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:  # noqa: ARG002
        """As ``Mixing.mix``."""
        if not state.ready:
            return initialise_from_peers(received)
        models = extract_models(received)
        weights = dict.fromkeys(models, Fraction(1, len(models) + 1))
        return replace(state, values_D=mix_with_neighbours(state.values_D, me, models, weights))


@dataclass(frozen=True, slots=True)
class PushSum:
    """w_i ← Σ_j P_ij w_j and x_i ← Σ_j P_ij w_j x_j / w_i (SGP: Assran et al. 2019, algorithm 1).

    Each splits its mass w evenly among itself and whom it reached, and whoever is among ``left`` all of it among those.
    Since P is column-stochastic, no mass is lost or made, and the models come to the exact mean of all who were ever
    there, over links that work one way only, or sometimes.
    """

    left: frozenset[str] = frozenset()

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002 (the same for everybody)
        """The whole model, with its weight; how it is split is settled when it is known who was reached."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """As ``Mixing.mix``; who joins gets its first mass from others."""
        parcels = {**received, me: state.whole}
        shares, models = push_sum_weights(delivered, me, self.left), extract_models(parcels)
        masses = {name: float(shares.get(name, 0)) * parcels[name].weight for name in models}
        total = sum(masses.values())
        if not total:
            return JOINING
        return replace(
            state, values_D=mean(models, {name: mass / total for name, mass in masses.items()}), weight=total
        )
