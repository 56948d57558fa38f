"""Packed Shamir secret sharing (Franklin and Yung 1992): one polynomial carries K blocks of a vector.

The polynomial takes the data at the points 1, ..., K and uniformly random values at K + 1, ..., K + T. Holder j
receives its value at K + T + 1 + j. The shares of any T holders are uniformly distributed.

Shape suffixes: N holders, H responding holders, K blocks, L columns of a block, A polynomials.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ....errors import ConfigError, QuorumNotMet
from .field import Elements, Stream, interpolation, matrix_product, negate, total, uniform


@dataclass(frozen=True, slots=True)
class Packing:
    """Parameters of a packed sharing.

    Decoding products of shares requires N >= 2(T + K - 1) + 1 + D + 2E.

    Attributes:
        holders: N, the sites among which each vector is shared.
        blocks: K, the packing factor. A share has 1/K of the vector's length.
        colluders: T, the privacy threshold. Any T holders learn nothing from their shares.
        dropouts: D, the number of holders that may fail to respond.
        max_faulty: E, the number of holders whose wrong responses can be corrected and attributed.

    Raises:
        ConfigError: a number is out of range, or the condition does not hold.
    """

    holders: int
    blocks: int
    colluders: int
    dropouts: int = 0
    max_faulty: int = 0

    def __post_init__(self) -> None:
        for name, minimum in (("holders", 1), ("blocks", 1), ("colluders", 1), ("dropouts", 0), ("max_faulty", 0)):
            if getattr(self, name) < minimum:
                raise ConfigError(
                    f"secret sharing parameter {name} is {getattr(self, name)}, expected at least {minimum}"
                )
        if self.holders < (needed := self.answers_needed + self.dropouts):
            raise ConfigError(
                describe_shortfall(needed, self.holders, self.colluders, self.dropouts, self.max_faulty, self.blocks)
            )

    @property
    def degree(self) -> int:
        """T + K - 1, the degree of a share."""
        return self.colluders + self.blocks - 1

    @property
    def product_degree(self) -> int:
        """2(T + K - 1), the degree of a product of two shares."""
        return 2 * self.degree

    @property
    def answers_needed(self) -> int:
        """Number of responses needed to decode a product with E faulty holders."""
        return self.product_degree + 1 + 2 * self.max_faulty

    @property
    def data_points(self) -> list[int]:
        """Evaluation points of the data blocks."""
        return list(range(1, self.blocks + 1))

    def require_answers(self, count: int) -> None:
        """Raise ``QuorumNotMet`` if fewer than ``answers_needed`` holders responded."""
        if count < self.answers_needed:
            raise QuorumNotMet(
                f"{count} of {self.holders} sites sent their secret shares, expected at least {self.answers_needed}"
            )

    def holder_points(self, holders: Sequence[int] | None = None) -> list[int]:
        """Return the evaluation points of the holders with these indices (default: all)."""
        first = self.blocks + self.colluders + 1
        return [first + holder for holder in (range(self.holders) if holders is None else holders)]

    def columns(self, length: int) -> int:
        """Return L, the block length for a vector of this length."""
        return -(-length // self.blocks)


def describe_shortfall(needed: int, num_sites: int, colluders: int, dropouts: int, faulty: int, blocks: int) -> str:
    """Explain to a user that ``num_sites`` sites are too few for these tolerances."""
    tolerances = f"{colluders} colluding, {dropouts} dropout{'' if dropouts == 1 else 's'} and {faulty} faulty"
    packing = f" with secure.packing = {blocks}" if blocks > 1 else ""
    return f"Needs {needed} sites to tolerate {tolerances}{packing}; you have {num_sites}."


def append_random_rows(packing: Packing, blocks_KL: Elements, stream: Stream) -> Elements:
    """Append T uniformly random rows to the K data blocks."""
    return np.vstack([blocks_KL, uniform(stream, packing.colluders, blocks_KL.shape[1])])


def deal(packing: Packing, rows: Elements) -> Elements:
    """Return the N x L shares of the rows from ``append_random_rows``."""
    return _evaluate_at_holders(packing, rows)


def deal_degree_masks(packing: Packing, count: int, stream: Stream) -> Elements:
    """Return N x count shares of uniform polynomials of the sharing degree, which mask the degree check."""
    return _evaluate_at_holders(packing, uniform(stream, packing.degree + 1, count))


def deal_vanishing_masks(packing: Packing, count: int, stream: Stream) -> Elements:
    """Return N x count shares of product-degree polynomials that are 0 at the data points and otherwise uniform."""
    values = uniform(stream, packing.product_degree + 1, count)
    values[: packing.blocks] = 0
    return _evaluate_at_holders(packing, values)


def deal_zero_sum_masks(packing: Packing, count: int, stream: Stream) -> Elements:
    """Return N x count shares of product-degree polynomials whose values at the data points sum to 0.

    Adding them to products of shares preserves the sum over the blocks and hides the individual terms.
    """
    values = uniform(stream, packing.product_degree + 1, count)
    values[0] = negate(total(values[1 : packing.blocks]))
    return _evaluate_at_holders(packing, values)


def reconstruct_blocks(packing: Packing, holders: Sequence[int], shares_HA: Elements, degree: int) -> Elements:
    """Interpolate the K x A values at the data points from these holders' shares.

    Only the first degree + 1 holders are used. Remove faulty holders first, with ``locate_faulty_rows``.

    Raises:
        QuorumNotMet: there are fewer than degree + 1 holders.
    """
    if len(holders) <= degree:
        raise QuorumNotMet(f"{len(holders)} sites sent consistent secret shares, expected at least {degree + 1}")
    points = packing.holder_points(holders[: degree + 1])
    return matrix_product(interpolation(points, packing.data_points), shares_HA[: degree + 1])


def _evaluate_at_holders(packing: Packing, values: Elements) -> Elements:
    """Return the shares of the polynomials that take these values at 1, 2, and so on."""
    points = list(range(1, len(values) + 1))
    return matrix_product(interpolation(points, packing.holder_points()), values)
