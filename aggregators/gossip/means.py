"""Weighted means of models that are bit-identical at every site.

Shape suffixes: D model values, K transmitted values. In formulas, x_i is a model and w_i its weight.
"""

from __future__ import annotations

from collections.abc import Mapping
from fractions import Fraction

import numpy as np

from ..compute.kernel_compiled import best_kernel
from ..compute.kernel_numpy import NumpyKernel
from .state import JOINING, GossipMessage, GossipState, Values


def mean(models: Mapping[str, Values], weights: Mapping[str, float | Fraction]) -> Values:
    """Return Σ w_i x_i, summed in float64 in order of site name. The weights must sum to 1."""
    names = sorted(models)
    mean_D = np.empty_like(models[names[0]])
    kernel = best_kernel() if mean_D.dtype == np.float32 else NumpyKernel()
    kernel.weighted_sum([models[name] for name in names], np.array([float(weights[name]) for name in names]), mean_D)
    return mean_D


def mix_with_neighbours(
    own_D: Values, me: str, models: Mapping[str, Values], weights: Mapping[str, float | Fraction]
) -> Values:
    """Return (1 - Σ w_j) x_i + Σ w_j x_j, where x_i is this site's model."""
    others = {name: weights[name] for name in models}
    return mean({**models, me: own_D}, {**others, me: 1 - sum(others.values(), Fraction())})


def extract_models(received: Mapping[str, GossipMessage]) -> dict[str, Values]:
    """Return the full models by sender, skipping empty, compressed and masked messages."""
    return {name: message.values_K for name, message in received.items() if message.whole}


def merge_models(messages: Mapping[str, GossipMessage]) -> Values:
    """Return the global mean Σ w_i x_i / Σ w_i that ends a run. At least one message must hold a full model."""
    models = extract_models(messages)
    total = sum(Fraction(messages[name].weight) for name in models)
    return mean(models, {name: Fraction(messages[name].weight) / total for name in models})


def initialise_from_peers(received: Mapping[str, GossipMessage]) -> GossipState:
    """Start a joining site from the mean of the full models it received. With none, it stays without a model."""
    models = extract_models(received)
    return GossipState(mean(models, dict.fromkeys(models, Fraction(1, len(models))))) if models else JOINING
