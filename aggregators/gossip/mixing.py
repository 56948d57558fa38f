"""How a site mixes its model with its neighbours': one interface, and the methods by name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import numpy as np

from ...layout import first_not_finite
from ...plan import Gossip
from .averaging import EpidemicAverage, MetropolisAverage, PushSum
from .choco import Choco
from .clipped import ClippedGossip
from .cyclic import CyclicTransfer
from .masked import MaskedGossip, Masks
from .state import GossipMessage, GossipState
from .topology import Graph


class GossipMethod(Protocol):
    """Two pure functions, for before and after the exchange of a round."""

    def outgoing(self, state: GossipState, receiver: str) -> GossipMessage:
        """What is sent to a neighbour. Of the same state it is the same again."""
        ...

    def mix(self, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str) -> GossipState:
        """The state after a round, or after joining.

        Args:
            state: the one that was sent from.
            received: the parcel of every sender of whom ``delivered`` says that ``me`` has it.
            delivered: the deliveries that happened, of all members: the same graph for everybody, since weights hang on
                neighbours' neighbours.
            me: this site.
        """
        ...


def mix_if_finite(
    method: GossipMethod, state: GossipState, received: Mapping[str, GossipMessage], delivered: Graph, me: str
) -> GossipState:
    """As ``Mixing.mix``; the same state where what others have sent makes no finite model of it."""
    with np.errstate(over="ignore", invalid="ignore"):
        after = method.mix(state, received, delivered, me)
    return after if first_not_finite(after.values_D) is None else state


def simulate_exchange(
    method: GossipMethod, states: Mapping[str, GossipState], delivered: Graph
) -> dict[str, GossipState]:
    """All members' states after a round in which these deliveries were made, without a network between them."""
    received: dict[str, dict[str, GossipMessage]] = {name: {} for name in states}
    for sender, receiver in delivered:
        received[receiver][sender] = method.outgoing(states[sender], receiver)
    return {name: method.mix(state, received[name], delivered, name) for name, state in states.items()}


def create_gossip_method(
    settings: Gossip, masks: Masks | None = None, left: frozenset[str] = frozenset()
) -> GossipMethod:
    """The method that a plan names, for one exchange.

    Args:
        settings: the plan's.
        masks: of the exchange, for "masked", if the clique is large enough.
        left: whoever has gone in it, and has handed on all it had.
    """
    if settings.topology == "cyclic":
        return CyclicTransfer()
    match settings.mixing:
        case "average":
            return MetropolisAverage()
        case "epidemic":
            return EpidemicAverage()
        case "push-sum":
            return PushSum(left)
        case "choco":
            return Choco(settings.compression, settings.step_size or settings.compression)
        case "clipped":
            return ClippedGossip(settings.clip, settings.liars)
        case "masked":
            return MaskedGossip(masks)
