"""How a site mixes its model with its neighbours': one interface, and the methods by name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import numpy as np

from ...layout import first_not_finite
from ...plan import Gossip
from .averaging import Average, Epidemic, PushSum
from .choco import Choco
from .clipped import Clipped
from .cyclic import Handover
from .masked import Masked, Masks
from .state import Parcel, State
from .topology import Graph


class Mixing(Protocol):
    """Two pure functions, for before and after the exchange of a round."""

    def outgoing(self, state: State, receiver: str) -> Parcel:
        """What is sent to a neighbour. Of the same state it is the same again."""
        ...

    def mix(self, state: State, received: Mapping[str, Parcel], delivered: Graph, me: str) -> State:
        """The state after a round, or after joining.

        Args:
            state: the one that was sent from.
            received: the parcel of every sender of whom ``delivered`` says that ``me`` has it.
            delivered: the deliveries that happened, of all members: the same graph for everybody, since weights hang on
                neighbours' neighbours.
            me: this site.
        """
        ...


def mixed(method: Mixing, state: State, received: Mapping[str, Parcel], delivered: Graph, me: str) -> State:
    """As ``Mixing.mix``; the same state where what others have sent makes no finite model of it."""
    with np.errstate(over="ignore", invalid="ignore"):
        after = method.mix(state, received, delivered, me)
    return after if first_not_finite(after.values_D) is None else state


def exchanged(method: Mixing, states: Mapping[str, State], delivered: Graph) -> dict[str, State]:
    """All members' states after a round in which these deliveries were made, without a network between them."""
    received: dict[str, dict[str, Parcel]] = {name: {} for name in states}
    for sender, receiver in delivered:
        received[receiver][sender] = method.outgoing(states[sender], receiver)
    return {name: method.mix(state, received[name], delivered, name) for name, state in states.items()}


def mixing(settings: Gossip, masks: Masks | None = None, left: frozenset[str] = frozenset()) -> Mixing:
    """The method that a plan names, for one exchange.

    Args:
        settings: the plan's.
        masks: of the exchange, for "masked", if the clique is large enough.
        left: whoever has gone in it, and has handed on all it had.
    """
    if settings.topology == "cyclic":
        return Handover()
    match settings.mixing:
        case "average":
            return Average()
        case "epidemic":
            return Epidemic()
        case "push-sum":
            return PushSum(left)
        case "choco":
            return Choco(settings.compression, settings.step_size or settings.compression)
        case "clipped":
            return Clipped(settings.clip, settings.liars)
        case "masked":
            return Masked(masks)
