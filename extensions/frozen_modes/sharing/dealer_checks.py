"""Checks that dealers (sites that secret-share a vector) sent valid shares: degree, norm and zero-sum masks.

In each check, every holder sends one field element per dealer: its share of a public random combination of the dealt
values, hidden by a mask that the dealer supplied for that check. All checks raise ``QuorumNotMet`` if too few holders
responded.

A holder is a site that received shares. A polynomial carries K blocks of a vector as its values at the "data points".
Shape suffixes: N dealers, H responding holders, K blocks, C columns, A masks per dealer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from .decoding import locate_errors_by_column
from .field import Elements, Stream, add, inner_products, total, uniform
from .packing import Packing, reconstruct_blocks


@dataclass(frozen=True, slots=True)
class DealerCheck:
    """Result of one check over all dealers.

    Attributes:
        bad: dealers whose responses cannot come from an honest sharing.
        disputes: (dealer, holder) pairs where this holder's response is off the decoded polynomial. Either the holder
            is faulty or the dealer sent it an inconsistent share; only opening the share would show which.
    """

    bad: tuple[int, ...]
    disputes: tuple[tuple[int, int], ...]


def compute_mask_checks(masks_NA: Elements, hiding_N: Elements, stream: Stream) -> Elements:
    """Compute a holder's response ⟨ρ, masks⟩ + hiding mask for each dealer, with ρ from the public ``stream``.

    Args:
        hiding_N: the holder's share of one extra zero-sum mask from each dealer.
    """
    return add(combine_randomly(masks_NA, stream), hiding_N)


def check_degrees(packing: Packing, holders: Sequence[int], answers_HN: Elements) -> DealerCheck:
    """Check that each dealer's shares lie on polynomials of degree at most ``packing.degree``."""
    return _run_check(packing, holders, answers_HN, packing.degree, lambda values_KN: values_KN[:0])


def check_norms(packing: Packing, holders: Sequence[int], answers_HN: Elements) -> DealerCheck:
    """Check that each dealer's ``compute_norm_checks`` polynomial vanishes at the data points."""
    return _run_check(packing, holders, answers_HN, packing.product_degree, lambda values_KN: values_KN)


def check_masks(packing: Packing, holders: Sequence[int], answers_HN: Elements) -> DealerCheck:
    """Check that each dealer's masks sum to 0 over the data points."""
    return _run_check(packing, holders, answers_HN, packing.product_degree, lambda values_KN: total(values_KN)[None])


def combine_randomly(rows_NC: Elements, stream: Stream) -> Elements:
    """Combine each row linearly with coefficients from ``stream``. Results for chunks of a row can be added."""
    return inner_products(rows_NC, uniform(stream, 1, rows_NC.shape[1])).reshape(-1)


def _run_check(
    packing: Packing,
    holders: Sequence[int],
    answers_HN: Elements,
    degree: int,
    residual: Callable[[Elements], Elements],
) -> DealerCheck:
    """Decode the responses. A dealer fails if they are undecodable or ``residual`` of its values is nonzero."""
    packing.require_answers(len(holders))
    decoded = locate_errors_by_column(packing.holder_points(holders), answers_HN, degree, packing.max_faulty)
    bad = {dealer for dealer, wrong in enumerate(decoded) if wrong is None}
    disputes = [(dealer, holders[i]) for dealer, wrong in enumerate(decoded) for i in wrong or ()]
    for wrong in set(decoded):
        if wrong is None:
            continue
        dealers = [dealer for dealer, errors in enumerate(decoded) if errors == wrong]
        agreed = [i for i in range(len(holders)) if i not in wrong]
        values_KN = reconstruct_blocks(
            packing, [holders[i] for i in agreed], answers_HN[np.ix_(agreed, dealers)], degree
        )
        bad.update(np.array(dealers)[residual(values_KN).any(axis=0)].tolist())
    return DealerCheck(tuple(sorted(bad)), tuple(disputes))
