"""Shamir secret sharing (Shamir 1979) of 32-byte secrets, over the smallest prime above 2^256."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from functools import lru_cache
from math import prod

from ...secrets import Secret

PRIME = 2**256 + 297
SHARE_BYTES = 33


def share(secret: Secret, threshold: int, num_holders: int) -> tuple[Secret, ...]:
    """Evaluate a random polynomial of degree t - 1, with the secret as constant term, at x = 1, ..., num_holders.

    Any t = ``threshold`` shares reconstruct the secret; t - 1 shares reveal nothing about it.
    """
    coefficients = [secrets.randbelow(PRIME) for _ in range(threshold - 1)]
    coefficients.append(int.from_bytes(secret.reveal_bytes(), "big"))
    return tuple(Secret(_evaluate(coefficients, x).to_bytes(SHARE_BYTES, "big")) for x in range(1, num_holders + 1))


def _evaluate(coefficients: Sequence[int], x: int) -> int:
    value = 0
    for coefficient in coefficients:
        value = value * x + coefficient  # x is small, so one reduction at the end is cheaper than one per term
    return value % PRIME


def is_share(given: Secret) -> bool:
    """Return whether the bytes are the canonical encoding of a field element."""
    return int.from_bytes(given.reveal_bytes(), "big") < PRIME


def combine(shares: Mapping[int, Secret]) -> Secret | None:
    """Reconstruct a secret from shares keyed by x. Return None if it exceeds 32 bytes, which implies a bad share."""
    value = _interpolate(0, shares)
    return Secret(value.to_bytes(32, "big")) if value < 2**256 else None


def find_outliers(good: Mapping[int, Secret], shares: Mapping[int, Secret]) -> frozenset[int]:
    """Return the x of the ``shares`` that are off the polynomial through the ``good`` ones."""
    return frozenset(
        x
        for x, given in shares.items()
        if x not in good and _interpolate(x, good) != int.from_bytes(given.reveal_bytes(), "big")
    )


def _interpolate(x: int, shares: Mapping[int, Secret]) -> int:
    points = tuple(shares)
    values = (int.from_bytes(given.reveal_bytes(), "big") for given in shares.values())
    return sum(weight * value for weight, value in zip(_lagrange_coefficients(x, points), values, strict=True)) % PRIME


@lru_cache(maxsize=1024)
def _lagrange_coefficients(at: int, points: tuple[int, ...]) -> tuple[int, ...]:
    """Return the Lagrange coefficients for evaluating at ``at``. Cached, since many secrets have the same holders."""
    before, after = [1], [1]
    for ahead, back in zip(points[:-1], reversed(points[1:]), strict=True):
        before.append(before[-1] * (at - ahead) % PRIME)
        after.append(after[-1] * (at - back) % PRIME)
    scales = _barycentric_weights(points)
    return tuple(
        one * two % PRIME * scale % PRIME for one, two, scale in zip(before, reversed(after), scales, strict=True)
    )


@lru_cache(maxsize=256)
def _barycentric_weights(points: tuple[int, ...]) -> tuple[int, ...]:
    """Return 1 / ∏ (i - j) over j != i, for each point i."""
    return tuple(pow(prod(i - j for j in points if j != i), -1, PRIME) for i in points)
