"""The spectral gap of a gossip topology. Shape suffix: N sites."""

import math
from collections.abc import Collection, Sequence

import numpy as np
import numpy.typing as npt
from foedus.aggregators.gossip.topology import Graph
from foedus.aggregators.gossip.weights import metropolis_weights


def spectral_gap(period: Sequence[Graph], members: Collection[str]) -> float:
    """Return 1 - λ, where λ is the long-run factor by which a round shrinks the disagreement between sites.

    Args:
        period: The repeating sequence of T graphs; a single graph for a static topology.
        members: All sites, including isolated ones.

    Returns:
        1 - ‖W_T … W_1 - 11ᵀ/n‖₂^(1/T) for Metropolis-Hastings weights W, which is 1 - max(|λ₂|, |λ_n|) for one graph.
            It is 1 if the sites reach consensus within a period, and 0 if they never do.
    """
    names = sorted(members)
    residual_NN = np.eye(len(names)) - 1 / len(names)
    for graph in period:
        residual_NN = _mixing_matrix(graph, names) @ residual_NN
    norm = float(np.linalg.norm(residual_NN, 2))
    return 1.0 - math.pow(0.0 if norm < 1e-12 else min(norm, 1.0), 1 / len(period))


def _mixing_matrix(graph: Graph, names: Sequence[str]) -> npt.NDArray[np.float64]:
    indices = {name: index for index, name in enumerate(names)}
    weights_NN = np.zeros((len(names), len(names)))
    for name, index in indices.items():
        for other, weight in metropolis_weights(graph, name).items():
            weights_NN[index, indices[other]] = weight
    return weights_NN
