"""Weighted means of models, the same bytes wherever they are made of the same models.

Shape suffixes: N models, D values of each.
"""

from __future__ import annotations

from collections.abc import Mapping
from fractions import Fraction

import numpy as np

from ..compute.kernel_compiled import best_kernel
from ..compute.kernel_numpy import NumpyKernel
from .state import JOINING, GossipMessage, GossipState, Values


def mean(models: Mapping[str, Values], weights: Mapping[str, float | Fraction]) -> Values:
    """Σ w_i x_i, summed in float64 in the order of the names; the weights sum to 1."""
    names = sorted(models)
    mean_D = np.empty_like(models[names[0]])
    kernel = best_kernel() if mean_D.dtype == np.float32 else NumpyKernel()
    kernel.weighted_sum([models[name] for name in names], np.array([float(weights[name]) for name in names]), mean_D)
    return mean_D


def mix_with_neighbours(
    own_D: Values, me: str, models: Mapping[str, Values], weights: Mapping[str, float | Fraction]
) -> Values:
    """(1 - Σ w_j) x_i + Σ w_j x_j: whatever the others do not weigh, ``me`` does."""
    others = {name: weights[name] for name in models}
    return mean({**models, me: own_D}, {**others, me: 1 - sum(others.values(), Fraction())})


def extract_models(received: Mapping[str, GossipMessage]) -> dict[str, Values]:
    """The models that came whole, by sender: nothing of who has none, nor of who sends something else."""
    return {name: parcel.values_K for name, parcel in received.items() if parcel.whole}


def merge_models(parcels: Mapping[str, GossipMessage]) -> Values:
    """The exact mean of all models, Σ w_i x_i / Σ w_i, with which a run ends.

    Args:
        parcels: each site's whole model (``State.whole``), by name; at least one that is ready.
    """
    models = extract_models(parcels)
    total = sum(Fraction(parcels[name].weight) for name in models)
    return mean(models, {name: Fraction(parcels[name].weight) / total for name in models})


def initialise_from_peers(received: Mapping[str, GossipMessage]) -> GossipState:
    """Where somebody begins who had no model: the mean of the whole ones that came, or still nowhere."""
    models = extract_models(received)
    return GossipState(mean(models, dict.fromkeys(models, Fraction(1, len(models))))) if models else JOINING
