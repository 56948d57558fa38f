"""Conversion of a Gram matrix to distances for a robust rule, and of the rule's output to integer weights.

Unequal weights can reveal an update: if one site has weight 1024 and all others 1023, the sum modulo 1023 is that
site's update modulo 1023. Sites therefore accept only weights of 1, unless their policy sets ``unequal_weights``.

Shape suffixes: N dealers (sites that secret-shared a vector), P = N + 1 points, the last of them the origin.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from ....errors import ConfigError
from .field import Integers

WEIGHT_BITS: Final = 10  # precision of the integer weights


def find_implausible(gram_NN: Integers, limit: int, others: int) -> tuple[int, ...]:
    """Return the dealers whose inner products are impossible for vectors of squared norm at most ``limit``.

    A dealer's squared norm must be in [0, limit]. Its products with at least ``others`` other dealers must be within
    ±limit and imply a non-negative squared distance. Pass N - 1 if every vector has a norm proof, and N - f - 1 if f
    dealers may have corrupted their products with the honest ones.
    """
    pairs_NN = _plausible_pairs(gram_NN, limit) & ~np.eye(len(gram_NN), dtype=bool)
    plausible_N = _plausible_squares(gram_NN, limit) & (pairs_NN.sum(axis=1) >= others)
    return tuple(np.flatnonzero(~plausible_N).tolist())


def squared_distances(gram_NN: Integers, limit: int, unit: float = 1.0) -> npt.NDArray[np.float64]:
    """Return the P x P squared distances among the N vectors and the origin, for ``aggregators.Geometry``.

    A vector with an implausible norm is infinitely far from all others, and two vectors with an implausible product are
    infinitely far from each other, so that an impossible value never reduces a distance.

    Args:
        limit: the largest plausible squared norm or inner product.
        unit: the factor that converts Gram matrix entries to squared distances.
    """
    squares_N = gram_NN.diagonal()
    own_N = _plausible_squares(gram_NN, limit)
    distances_NN = (squares_N[:, None] + squares_N - 2 * gram_NN) * unit
    squared_PP = np.full((len(gram_NN) + 1, len(gram_NN) + 1), np.inf)
    np.copyto(squared_PP[:-1, :-1], distances_NN, where=_plausible_pairs(gram_NN, limit) & own_N & own_N[:, None])
    np.copyto(squared_PP[-1, :-1], squares_N * unit, where=own_N)
    squared_PP[:-1, -1] = squared_PP[-1, :-1]
    np.fill_diagonal(squared_PP, 0)
    return squared_PP


def integer_weights(weights_N: npt.NDArray[np.float64]) -> Integers:
    """Scale weights to a maximum of 2^10, round them, and divide by their GCD. Equal weights all become 1.

    Raises:
        ConfigError: a weight is negative or not finite, or none is positive.
    """
    largest = weights_N.max(initial=0.0)
    if not (np.isfinite(weights_N).all() and weights_N.min(initial=0.0) >= 0 and largest > 0):
        raise ConfigError("secure aggregation needs finite, non-negative weights, at least one of them positive")
    rounded_N = np.rint(weights_N * ((1 << WEIGHT_BITS) / largest)).astype(np.int64)
    return np.asarray(rounded_N // np.gcd.reduce(rounded_N))


def has_effective_size(weights_N: Integers, least: int) -> bool:
    """Return whether the weights are in [0, 2^10] and their effective size (Σw)² / Σw² is at least ``least``."""
    weights = weights_N.tolist()
    in_range = all(0 <= weight <= 1 << WEIGHT_BITS for weight in weights)
    return in_range and any(weights) and sum(weights) ** 2 >= least * sum(weight**2 for weight in weights)


def _plausible_squares(gram_NN: Integers, limit: int) -> npt.NDArray[np.bool_]:
    squares_N = gram_NN.diagonal()
    return np.asarray((squares_N >= 0) & (squares_N <= limit))


def _plausible_pairs(gram_NN: Integers, limit: int) -> npt.NDArray[np.bool_]:
    squares_N = gram_NN.diagonal()
    return np.asarray((np.abs(gram_NN) <= limit) & (squares_N[:, None] + squares_N >= 2 * gram_NN))
