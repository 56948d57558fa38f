"""Compressed gossip that forgets nothing: neighbours keep what they know of each other, and send what has changed most.

Shape suffixes: D values of the model, K those that are sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from .means import initialise_from_peers
from .state import GossipMessage, GossipState, Link, Values
from .topology import Graph
from .weights import metropolis_weights

_MOST_IDLE = 16  # rounds after which a link is forgotten; most topologies come back to a neighbour sooner


@dataclass(frozen=True, slots=True)
class Choco:
    """q_i = C(x_i - x̂_i), x̂_i ← x̂_i + q_i, x_i ← x_i + γ Σ_j W_ij (x̂_j - x̂_i) (Koloskova et al. 2019, algorithm 1).

    C keeps the share ``compression`` of the values, the largest ones; γ is ``step_size``. With a γ of no more than that
    share models came together on every graph tried; with several times it they part for good. Here every two neighbours
    have an x̂ of their own for either side, which changes when deliveries were made both ways and not otherwise: so both
    know the same whatever is lost, and the mean of all models stays what it was. Two that have no x̂ yet, or of whom one
    has lost its own, send each other whole models first. It costs two vectors per neighbour.
    """

    compression: float
    step_size: float

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:
        """What has changed most since the receiver last heard, or the whole model."""
        link = state.links.get(receiver)
        if link is None:
            return state.whole
        return _largest(state.values_D - link.mine_D, self.compression, link.exchanges)

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """As ``Mixing.mix``; ``state`` is the very one that was sent from."""
        if not state.ready:
            return initialise_from_peers(received)
        weights = metropolis_weights(delivered, me)
        links = {name: replace(link, idle=link.idle + 1) for name, link in state.links.items()}
        heard: dict[str, Link] = {}
        for name in weights.keys() - {me}:
            links.pop(name, None)
            link = _exchanged(state.links.get(name), self.outgoing(state, name), received[name])
            if link is not None:
                heard[name] = link
        pulled_D = state.values_D.astype(np.float64)
        for name, link in sorted(heard.items()):
            pulled_D += (
                self.step_size * float(weights[name]) * np.subtract(link.theirs_D, link.mine_D, dtype=np.float64)
            )
        kept = {name: link for name, link in links.items() if link.idle <= _MOST_IDLE}
        return GossipState(pulled_D.astype(state.values_D.dtype), links=kept | heard)


def _largest(change_D: Values, share: float, exchanges: int) -> GossipMessage:
    count = max(1, round(share * len(change_D)))
    chosen_D = np.zeros(len(change_D), np.bool_)
    chosen_D[np.argpartition(np.abs(change_D), -count)[-count:]] = True
    return GossipMessage(change_D[chosen_D], chosen_D=chosen_D, exchanges=exchanges)


def _exchanged(link: Link | None, sent: GossipMessage, came: GossipMessage) -> Link | None:
    """What both know after two parcels have crossed; None where one of them did not know what the other built on."""
    alike = sent.exchanges == came.exchanges and (sent.chosen_D is None) == (came.chosen_D is None)
    if not alike or not came.ready or came.words_W is not None:
        return None
    if link is None:
        return Link(sent.values_K, came.values_K, 1)
    return Link(_moved(link.mine_D, sent), _moved(link.theirs_D, came), link.exchanges + 1)


def _moved(known_D: Values, change: GossipMessage) -> Values:
    moved_D = known_D.copy()
    moved_D[change.chosen_D] += change.values_K
    return moved_D
