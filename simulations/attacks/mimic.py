"""The mimic attack (Karimireddy, He and Jaggi 2022).

Shape suffixes: H honest updates, D parameters. μ is the honest mean, and f the number of attackers.
"""

from __future__ import annotations

import numpy as np

from .knowledge import Knowledge, Reals


def mimic(known: Knowledge) -> Reals:
    """Copy the honest update x_i that maximises |⟨z, x_i⟩|, with z the top eigenvector of Σ (x_i - μ)(x_i - μ)ᵀ.

    No rule can distinguish the copies from an honest update, but the copied site counts f + 1 times, which biases
    training on non-IID data. This function uses one round. The paper accumulates over earlier rounds; pass the summed
    updates to do the same.
    """
    # Find the top right singular vector through the H x H Gram matrix, since H is much smaller than D.
    centred_HD = known.centred
    top_H = np.linalg.eigh(centred_HD @ centred_HD.T)[1][:, -1]
    projection_H = np.abs(known.honest_HD @ (centred_HD.T @ top_H))
    copied_D: Reals = known.honest_HD[np.argmax(projection_H)]
    return copied_D
