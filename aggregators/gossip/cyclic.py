"""Cyclic weight transfer: one model that goes from site to site, trained by whoever has it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .means import whole_models
from .state import JOINING, Parcel, State
from .topology import Graph, receivers


@dataclass(frozen=True, slots=True)
class Handover:
    """Who has handed the model over has none any more, and does not train (Chang et al. 2018, "cyclical").

    So there is one model, and it is where the agreed deliveries say: lost on the way, it stays where it was. What it
    learnt long ago fades, and the last sites weigh the most.
    """

    def outgoing(self, state: State, receiver: str) -> Parcel:  # noqa: ARG002 (the same for everybody)
        """The whole model, or nothing."""
        return state.whole

    def mix(self, state: State, received: Mapping[str, Parcel], delivered: Graph, me: str) -> State:
        """As ``Mixing.mix``."""
        models = whole_models(received)
        if models:
            return State(models[min(models)])
        return JOINING if receivers(delivered, me) else state
