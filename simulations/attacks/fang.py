"""The full-knowledge local model poisoning attack on Krum (Fang et al. 2020).

A of the n updates come from attackers (``f`` in the code). x_i are the honest updates, and μ is their mean.
Shape suffixes: H honest updates, D parameters.
"""

from __future__ import annotations

import math

import numpy as np

from ...errors import ConfigError
from .knowledge import Knowledge, Reals

# Below this step the attack has failed, as in the paper.
SMALLEST_STEP = 1e-5


def fang_krum_attack(known: Knowledge) -> Reals:
    """Return -λ sign(μ) for all A attackers, halving λ until Krum selects the update.

    The attackers' updates are identical, so A - 1 of the n - A - 2 nearest neighbours add nothing to the Krum score.
    The search starts at the paper's upper bound, min_i Σ_j ‖x_i - x_j‖ / ((n - 2A - 1) √D) + max_i ‖x_i‖ / √D, where j
    ranges over those neighbours of i. If Krum selects no candidate, the last one (λ <= 1e-5) is sent. The attack may
    also succeed against Multi-Krum and Bulyan.

    Raises:
        ConfigError: There are fewer than the 2A + 3 updates that Krum needs, or not all honest updates are known.
    """
    n, f = known.n, known.num_attackers
    if n < 2 * f + 3 or len(known.honest_HD) != n - f:
        raise ConfigError(
            f"the Fang attack with {f} attackers needs at least {2 * f + 3} updates and must know every honest one; "
            f"got {n} updates and {len(known.honest_HD)} known honest ones"
        )
    direction_D = np.sign(known.mean)
    squared_HH = np.array([((known.honest_HD - row_D) ** 2).sum(axis=1) for row_D in known.honest_HD])
    norms_H = np.linalg.norm(known.honest_HD, axis=1)
    nearest_HH = np.sqrt(np.sort(squared_HH, axis=1)[:, 1 : n - f - 1])
    root = math.sqrt(len(direction_D))
    step = float(nearest_HH.sum(axis=1).min() / ((n - 2 * f - 1) * root) + norms_H.max() / root)
    while step > SMALLEST_STEP and not _is_selected(known, -step * direction_D, squared_HH):
        step /= 2
    return -step * direction_D


def _is_selected(known: Knowledge, row_D: Reals, squared_HH: Reals) -> bool:
    """Return whether Krum prefers A copies of ``row_D`` to every honest update."""
    f, closest = known.num_attackers, known.n - known.num_attackers - 2
    to_row_H = ((known.honest_HD - row_D) ** 2).sum(axis=1)
    own = np.sort(np.concatenate([np.zeros(f - 1), to_row_H]))[:closest].sum()
    # Skip the first column, which is each row's distance to itself.
    others_HN = np.sort(np.concatenate([squared_HH, np.repeat(to_row_H[:, None], f, axis=1)], axis=1), axis=1)
    return bool(own < others_HN[:, 1 : closest + 1].sum(axis=1).min())
