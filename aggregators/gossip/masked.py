"""Means of cliques whose members see no model but their own."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Protocol

import numpy as np

from .state import JOINING, GossipMessage, GossipState, Values, Words
from .topology import Graph


class Masks(Protocol):
    """What hides the models of one exchange in their sum (``foedus.privacy.peers.clique_masks``)."""

    @property
    def members(self) -> frozenset[str]:
        """Whose models are summed: all of a clique who have one."""
        ...

    def mask(self, values_D: Values) -> Words:
        """A member's model, hidden."""
        ...

    def unmask_mean(self, rows: Iterable[Words]) -> Values | None:
        """The mean, from the words of every member; None where these do not belong together."""
        ...


@dataclass(frozen=True, slots=True)
class MaskedGossip:
    """x_i ← the mean of a clique, each of whose members sends all others its model under masks.

    A clique averages as a whole or not at all: if one delivery between two of its members is missing, all keep the
    states they had. Who joins learns the mean as well, without being in it. Without ``masks`` the clique is too small
    to hide anything, so that nothing is sent and nothing changes.
    """

    masks: Masks | None

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002 (the same for everybody)
        """The model under masks."""
        if not state.ready or self.masks is None:
            return JOINING.whole
        return GossipMessage(np.empty(0, np.float32), words_W=self.masks.mask(state.values_D))

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """As ``Mixing.mix``."""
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
