"""Cyclic weight transfer: one model that goes from site to site, trained by whoever has it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .means import extract_models
from .state import JOINING, GossipMessage, GossipState
from .topology import Graph, receivers


@dataclass(frozen=True, slots=True)
class CyclicTransfer:
    """Who has handed the model over has none any more, and does not train (Chang et al. 2018, "cyclical").

    So there is one model, and it is where the agreed deliveries say: lost on the way, it stays where it was. What it
    learnt long ago fades, and the last sites weigh the most.
    """

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002 (the same for everybody)
        """The whole model, or nothing."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """As ``Mixing.mix``."""
        models = extract_models(received)
        if models:
            return GossipState(models[min(models)])
        return JOINING if receivers(delivered, me) else state
