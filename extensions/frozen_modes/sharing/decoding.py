"""Reed-Solomon decoding of secret shares, which also identifies the sites ("holders") that sent wrong ones.

E is ``packing.max_faulty``. A polynomial carries K blocks of a vector as its values at the "data points".
Shape suffixes: H responding holders, K blocks, A polynomials decoded together.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ....privacy.secagg.crypto.reed_solomon import locate_errors
from .field import Elements, P, Stream, inner_products, interpolation, matrix_product, uniform
from .packing import Packing, reconstruct_blocks


def locate_faulty_rows(
    points: Sequence[int], answers_HA: Elements, degree: int, errors: int, stream: Stream
) -> tuple[int, ...] | None:
    """Return the rows with an error in any column, or None if undecodable. Each column is a codeword.

    Only one random linear combination of the columns is decoded. Its coefficients come from ``stream``, which must be
    unknown to the holders. A faulty row is then missed with probability 2^-61.
    """
    weights = uniform(stream, 1, answers_HA.shape[1])
    return locate_errors(points, inner_products(answers_HA, weights)[:, 0].tolist(), degree, errors, P)


def locate_errors_by_column(
    points: Sequence[int], answers_HA: Elements, degree: int, errors: int
) -> list[tuple[int, ...] | None]:
    """Apply ``locate_errors`` to each column."""
    known, others = list(points[: degree + 1]), list(points[degree + 1 :])
    if len(points) < degree + 1 + 2 * errors:
        return [None] * answers_HA.shape[1]
    off = np.zeros(answers_HA.shape[1], bool)
    if others:
        expected = matrix_product(interpolation(known, others), answers_HA[: degree + 1])
        off = (expected != answers_HA[degree + 1 :]).any(axis=0)
    columns = zip(answers_HA.T, off.tolist(), strict=True)
    return [locate_errors(points, column.tolist(), degree, errors, P) if is_off else () for column, is_off in columns]


def decode_values(
    packing: Packing, holders: Sequence[int], answers_HA: Elements, degree: int, stream: Stream
) -> tuple[Elements, tuple[int, ...]] | None:
    """Return the K x A values at the data points and the faulty holders, or None if more than E are faulty.

    Args:
        holders: indices of the responding holders, one per row of ``answers_HA``.
        stream: the decoder's private randomness.

    Raises:
        QuorumNotMet: too few holders answered.
    """
    packing.require_answers(len(holders))
    wrong = locate_faulty_rows(packing.holder_points(holders), answers_HA, degree, packing.max_faulty, stream)
    if wrong is None:
        return None
    agreed = [position for position in range(len(holders)) if position not in wrong]
    values_KA = reconstruct_blocks(packing, [holders[i] for i in agreed], answers_HA[agreed], degree)
    return values_KA, tuple(holders[i] for i in wrong)
