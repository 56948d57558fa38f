"""Gram matrix of secret-shared vectors, computed from products of shares without revealing per-block products.

Products of shares lie on polynomials whose values at the data points are the per-block inner products. Holders add
masks that sum to 0 over those points, from more dealers than can collude. Given one honest mask, the decoded polynomial
is uniform among all polynomials with the same sum, so it reveals only that sum.

A dealer splits its vector into K blocks, placed at a polynomial's "data points", and sends shares to the holders.
Shape suffixes: N dealers, H responding holders, K blocks, A = N (N + 1) / 2 pairs, Z mask dealers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from .decoding import decode_values
from .field import Elements, Integers, Stream, add, to_integers, total
from .packing import Packing


@dataclass(frozen=True, slots=True, eq=False)
class DecodedGram:
    """Exact int64 Gram matrix of the dealers' vectors, and the holders whose responses were wrong."""

    gram_NN: Integers
    faulty: tuple[int, ...]


def pair_count(dealers: int) -> int:
    """Return A, the number of pairs a <= b. A mask dealer deals one mask per pair."""
    return dealers * (dealers + 1) // 2


def mask_products(gram_NN: Elements, masks_ZA: Elements) -> Elements:
    """Mask the Gram matrix of a holder's shares, and return its entries in ``np.triu_indices`` order."""
    return add(gram_NN[np.triu_indices(len(gram_NN))], total(masks_ZA))


def decode_gram(
    packing: Packing, dealers: int, holders: Sequence[int], answers_HA: Elements, stream: Stream
) -> DecodedGram | None:
    """Decode the Gram matrix from the holders' responses. Return None if more than ``packing.max_faulty`` are wrong.

    Args:
        stream: the decoder's private randomness.

    Raises:
        QuorumNotMet: too few holders answered.
    """
    decoded = decode_values(packing, holders, answers_HA, packing.product_degree, stream)
    if decoded is None:
        return None
    values_KA, faulty = decoded
    gram_NN = np.zeros((dealers, dealers), np.int64)
    gram_NN[np.triu_indices(dealers)] = to_integers(total(values_KA))
    return DecodedGram(gram_NN + np.triu(gram_NN, 1).T, faulty)
