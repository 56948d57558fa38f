"""Secret-sharing thresholds of robust secure aggregation, which needs n >= 2(T + K - 1) + 1 + D + 2E sites.

Each site shares a vector among all n, packing K blocks into one polynomial. Any T holders learn nothing, D may drop
out, and E may send wrong shares. Each of the f Byzantine sites can do so too, so f <= E is required.
"""

from __future__ import annotations

from dataclasses import dataclass

from ..sharing.packing import describe_shortfall

MAX_HOLDERS = 64  # sites that receive shares in one session


@dataclass(frozen=True, slots=True)
class Tolerances:
    """Numbers of colluding (T), dropped (D) and faulty (E) sites that a session tolerates."""

    privacy_threshold: int
    dropouts: int
    wrong_holders: int


def answers_needed(privacy_threshold: int, wrong_holders: int, packing: int = 1) -> int:
    """Return the number of responses that determine a product of shares despite E errors (Reed and Solomon 1960)."""
    return 2 * (privacy_threshold + packing - 1) + 1 + 2 * wrong_holders


def max_packing(num_sites: int, reserves: Tolerances) -> int:
    """Return the largest packing factor K that this many sites support, or a value below 1 if there is none."""
    room = num_sites + 1 - reserves.dropouts - 2 * reserves.wrong_holders
    return room // 2 - reserves.privacy_threshold


def check_tolerances(
    num_sites: int,
    *,
    byzantine: int,
    privacy_threshold: int,
    dropouts: int,
    wrong_holders: int,
    packing: int = 1,
) -> str | None:
    """Return why this many sites cannot compute on shares with these tolerances, or None if they can."""
    n, f, t, d, e, k = num_sites, byzantine, privacy_threshold, dropouts, wrong_holders, packing
    if k < 1:
        return f"secure.packing is {k}, expected at least 1"
    if t < 1:
        return f"the privacy threshold is {t}, expected at least 1: otherwise a single share reveals the secret"
    if n > MAX_HOLDERS:
        return f"Secret sharing supports at most {MAX_HOLDERS} sites per round; you have {n}."
    if f > e:
        return (
            f"aggregator.f is {f}, but secure.wrong_holders (sites that may send wrong shares) is only {e}: raise it "
            f"to {f}, or lower aggregator.f"
        )
    if n < (needed := answers_needed(t, e, k) + d):
        return describe_shortfall(needed, n, t, d, e, k)
    return None
