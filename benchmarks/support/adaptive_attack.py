"""An attacker who knows the aggregation rule, all honest updates and the data distribution.

In each round it picks a harmful direction, runs the rule on several candidate updates, and sends the one that moves the
result farthest in that direction.

Shape suffixes: H honest updates, B batch, P pixels, D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from foedus.simulations.partitions.partitioners import Indices

from .small_network import Floats, Network

# Goals that did the most harm on the validation split.
GOALS = ("raise the loss", "predict one class", "erase the last layer", "oppose the others")

# Distances from the honest mean, in units of the honest updates' distance from it. The largest gets the most from rules
# that clip or trim, and the others can pass rules that select.
DISTANCES = (0.5, 0.8, 1.1, 1.5, 100.0)


def choose_direction(
    goal: str, network: Network, model_D: Floats, honest_HD: Floats, pixels_BP: Floats, labels_B: Indices
) -> Floats:
    """Return the direction in which the model should move for one of ``GOALS``."""
    match goal:
        case "raise the loss":
            return network.gradients(model_D[None], pixels_BP[None], labels_B[None])[0]
        case "predict one class":
            return -network.gradients(model_D[None], pixels_BP[None], np.zeros_like(labels_B)[None])[0]
        case "erase the last layer":
            return -model_D * (np.arange(len(model_D)) >= network.bounds[2])
        case _:
            return -honest_HD.mean(axis=0)


def craft_update(honest_HD: Floats, direction_D: Floats, aggregate: Callable[[Floats], Floats]) -> Floats:
    """Return the best candidate: the direction itself for rules on distances, or its signs for coordinate-wise ones."""
    mean_D = honest_HD.mean(axis=0)
    spread = np.linalg.norm(honest_HD - mean_D) / math.sqrt(len(honest_HD))
    units = [row_D / (np.linalg.norm(row_D) or 1) for row_D in (direction_D, np.sign(direction_D))]
    candidates = [mean_D + distance * spread * unit_D for unit_D in units for distance in DISTANCES]
    return max(candidates, key=lambda row_D: aggregate(np.vstack([honest_HD, row_D])) @ units[0])
