"""CHOCO-Gossip: top-k compressed gossip with error compensation.

x_i is site i's model, x̂_i a neighbour's estimate of it, and W the Metropolis-Hastings mixing matrix.
Shape suffixes: D model values, K transmitted values. ``words_W`` is a masked model, which CHOCO rejects.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from .means import initialise_from_peers
from .state import GossipMessage, GossipState, Link, Values
from .topology import Graph
from .weights import metropolis_weights

_MAX_IDLE_ROUNDS = 16  # unused links are then dropped; most topologies revisit a neighbour sooner


@dataclass(frozen=True, slots=True)
class Choco:
    """CHOCO-Gossip with top-k compression C (Koloskova et al. 2019, algorithm 1).

    q_i = C(x_i - x̂_i), x̂_i ← x̂_i + q_i, x_i ← x_i + γ Σ_j W_ij (x̂_j - x̂_i).

    The estimates x̂ are kept per link, at a cost of two vectors per neighbour, and change only if both directions were
    delivered. Both ends therefore agree despite message loss, and the global mean is preserved. If either end has no
    estimate, the two first exchange full models.

    Attributes:
        compression: Fraction of the values to send.
        step_size: γ. Values up to ``compression`` converged on every graph tested; several times that diverges.
    """

    compression: float
    step_size: float

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:
        """Return the largest differences from the receiver's estimate, or the full model on a new link."""
        link = state.links.get(receiver)
        if link is None:
            return state.whole
        return _compress_top_k(state.values_D - link.mine_D, self.compression, link.exchanges)

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """See ``GossipMethod.mix``. ``state`` must be the one that was passed to ``outgoing``."""
        if not state.ready:
            return initialise_from_peers(received)
        weights = metropolis_weights(delivered, me)
        links = {name: replace(link, idle=link.idle + 1) for name, link in state.links.items()}
        updated: dict[str, Link] = {}
        for name in weights.keys() - {me}:
            links.pop(name, None)
            link = _update_link(state.links.get(name), self.outgoing(state, name), received[name])
            if link is not None:
                updated[name] = link
        mixed_D = state.values_D.astype(np.float64)
        for name, link in sorted(updated.items()):
            mixed_D += self.step_size * float(weights[name]) * np.subtract(link.theirs_D, link.mine_D, dtype=np.float64)
        kept = {name: link for name, link in links.items() if link.idle <= _MAX_IDLE_ROUNDS}
        return GossipState(mixed_D.astype(state.values_D.dtype), links=kept | updated)


def _compress_top_k(change_D: Values, fraction: float, exchanges: int) -> GossipMessage:
    count = max(1, round(fraction * len(change_D)))
    chosen_D = np.zeros(len(change_D), np.bool_)
    chosen_D[np.argpartition(np.abs(change_D), -count)[-count:]] = True
    return GossipMessage(change_D[chosen_D], chosen_D=chosen_D, exchanges=exchanges)


def _update_link(link: Link | None, sent: GossipMessage, received: GossipMessage) -> Link | None:
    """Return the link after a two-way exchange, or None if its ends were out of sync."""
    in_sync = sent.exchanges == received.exchanges and (sent.chosen_D is None) == (received.chosen_D is None)
    if not in_sync or not received.ready or received.words_W is not None:
        return None
    if link is None:
        return Link(sent.values_K, received.values_K, 1)
    return Link(_apply_change(link.mine_D, sent), _apply_change(link.theirs_D, received), link.exchanges + 1)


def _apply_change(estimate_D: Values, change: GossipMessage) -> Values:
    updated_D = estimate_D.copy()
    updated_D[change.chosen_D] += change.values_K
    return updated_D
