"""Site names, models and lossy message delivery for gossip tests without a network."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt
from foedus.aggregators.gossip.state import GossipState
from foedus.aggregators.gossip.topology import Graph


def names(count: int) -> list[str]:
    return [f"site-{place:03d}" for place in range(count)]


def states_of(models_ND: npt.NDArray[np.floating]) -> dict[str, GossipState]:
    return {name: GossipState(model_D) for name, model_D in zip(names(len(models_ND)), models_ND, strict=True)}


def models_of(states: Mapping[str, GossipState]) -> npt.NDArray[np.floating]:
    return np.array([states[name].values_D for name in sorted(states)])


def lossy(graph: Graph, share: float, chance: np.random.Generator) -> Graph:
    """What is left of a graph when each delivery fails with the same probability."""
    return frozenset(link for link in sorted(graph) if chance.random() >= share)
