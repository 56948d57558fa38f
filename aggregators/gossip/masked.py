"""Masked gossip: the sites of a clique learn their mean without seeing each other's models.

Shape suffixes: D model values, W unsigned integers ("words") of a masked model.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Protocol

import numpy as np

from .state import JOINING, GossipMessage, GossipState, Values, Words
from .topology import Graph


class Masks(Protocol):
    """Pairwise masks for one exchange, implemented in ``foedus.privacy.peers.clique_masks``."""

    @property
    def members(self) -> frozenset[str]:
        """Sites whose models are summed: every site of the clique that has a model."""
        ...

    def mask(self, values_D: Values) -> Words:
        """Return this site's model as a masked vector."""
        ...

    def unmask_mean(self, rows: Iterable[Words]) -> Values | None:
        """Return the mean from all members' masked vectors, or None if the masks do not cancel."""
        ...


@dataclass(frozen=True, slots=True)
class MaskedGossip:
    """Clique averaging in which each member sends its masked model to all others.

    If any delivery between members is missing, they all keep their previous state. A joining site learns the mean
    without contributing. ``masks`` is None if the clique is too small to hide a model; no model is then sent or
    changed.
    """

    masks: Masks | None

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002
        """Return the masked model."""
        if not state.ready or self.masks is None:
            return JOINING.whole  # an empty message
        return GossipMessage(np.empty(0, np.float32), words_W=self.masks.mask(state.values_D))

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """See ``GossipMethod.mix``."""
        if self.masks is None:
            return state
        members = self.masks.members
        needed = {*permutations(members, 2), *((member, me) for member in members - {me})}
        if not needed <= delivered:
            return state
        sent = {**received, me: self.outgoing(state, me)} if me in members else received
        rows = [words_W for member in sorted(members) if (words_W := sent[member].words_W) is not None]
        mean_D = self.masks.unmask_mean(rows) if len(rows) == len(members) else None
        return state if mean_D is None else replace(state, values_D=mean_D, weight=1.0)
