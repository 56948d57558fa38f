"""Cyclic weight transfer: the sites train a single model in turn."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .means import extract_models
from .state import JOINING, GossipMessage, GossipState
from .topology import Graph, receivers


@dataclass(frozen=True, slots=True)
class CyclicTransfer:
    """Cyclic weight transfer (Chang et al. 2018). Only the site that holds the model trains.

    The agreed deliveries determine the holder, so after a failed transfer the sender keeps the model. The model
    gradually forgets earlier sites and is biased towards the most recent ones.
    """

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:  # noqa: ARG002
        """Return the full model, or an empty message if another site holds it."""
        return state.whole

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """See ``GossipMethod.mix``."""
        models = extract_models(received)
        if models:
            return GossipState(models[min(models)])
        return JOINING if receivers(delivered, me) else state  # JOINING is the state of a site without a model
