"""Interfaces of aggregation rules, and helpers that validate their options and bounds.

Shape suffixes: N updates.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, ClassVar, Literal, Protocol, TypeAlias, TypeGuard, TypeVar, cast, runtime_checkable

import numpy as np
import numpy.typing as npt

from ..errors import ConfigError, TooFewUpdates
from .decision import Decision
from .geometry import Geometry, GroupGeometry

# A rule's extra input. "optional" and "required": one row, a trusted update or the previous aggregate. "history": each
# site's cumulative update, including this round's.
Reference: TypeAlias = Literal["none", "optional", "required", "history"]

_TOO_FEW_HINT = "add sites, raise the quorum, or lower f, the number of Byzantine sites to tolerate"


class _RuleBase(Protocol):
    """Members common to all rules. A rule must be a dataclass, so that ``replace_f`` can copy it."""

    weighable: ClassVar[bool]  # whether the rule uses the input weights, shares_N
    reference: ClassVar[Reference]

    @property
    def f(self) -> int | None:
        """Number of Byzantine updates to tolerate, or None for the most that the rule's bound allows."""
        ...

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n updates satisfy the rule's bound on n and f."""
        ...


@runtime_checkable
class PlainRule(_RuleBase, Protocol):
    """Rule that needs no distances, such as the mean or a coordinate-wise rule."""

    def decide(self, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Decide how to combine the updates.

        Args:
            shares_N: Input weights of the updates, non-negative and summing to 1.
        """
        ...


@runtime_checkable
class DistanceRule(_RuleBase, Protocol):
    """Rule based on the pairwise distances between updates, such as Krum."""

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Score the updates and decide how to combine them.

        Args:
            geometry: Squared distances between the updates, any reference rows and the origin.
            shares_N: Input weights of the updates, non-negative and summing to 1.
        """
        ...


@runtime_checkable
class SampleRule(_RuleBase, Protocol):
    """Rule based on pairwise distances within random samples of the coordinates, such as DnC."""

    @property
    def samples(self) -> int:
        """Number of samples to draw."""
        ...

    @property
    def coordinates(self) -> int:
        """Number of coordinates per sample. Shorter updates are used in full."""
        ...

    def judge_samples(self, geometries: Sequence[Geometry], shares_N: npt.NDArray[np.float64]) -> Decision:
        """Score the updates and decide how to combine them.

        Args:
            geometries: Squared distances within each sample.
            shares_N: Input weights of the updates, non-negative and summing to 1.
        """
        ...


@runtime_checkable
class GroupRule(_RuleBase, Protocol):
    """Rule that compares updates within groups of tensors, and carries each site's score to the next round."""

    def judge_groups(self, geometry: GroupGeometry, scores_N: npt.NDArray[np.float64]) -> Decision:
        """Return a ``GroupedSum`` and the new scores, given the previous ones. A new site's score is 0."""
        ...


Rule: TypeAlias = PlainRule | DistanceRule | SampleRule | GroupRule


# On Python 3.11, isinstance with a protocol takes about 0.1 ms. These check only the method that identifies the kind.


def is_plain_rule(rule: Rule) -> TypeGuard[PlainRule]:
    """Return whether the rule is a ``PlainRule``."""
    return callable(getattr(rule, "decide", None))


def is_distance_rule(rule: Rule) -> TypeGuard[DistanceRule]:
    """Return whether the rule is a ``DistanceRule``."""
    return callable(getattr(rule, "judge", None))


def is_sample_rule(rule: Rule) -> TypeGuard[SampleRule]:
    """Return whether the rule is a ``SampleRule``."""
    return hasattr(rule, "judge_samples") and isinstance(rule, SampleRule)


def is_group_rule(rule: Rule) -> TypeGuard[GroupRule]:
    """Return whether the rule is a ``GroupRule``."""
    return callable(getattr(rule, "judge_groups", None))


R = TypeVar("R", bound=_RuleBase)


def replace_f(rule: R, f: int) -> R:
    """Return a copy of the rule that tolerates f Byzantine updates."""
    return cast(R, replace(cast(Any, rule), f=f))


def require_count(name: str, value: int, at_least: int = 0) -> None:
    """Raise ``ConfigError`` unless the option is an integer of at least ``at_least``."""
    if isinstance(value, bool) or not isinstance(value, int) or value < at_least:
        raise ConfigError(f"{name} is {value!r}, expected an integer of at least {at_least}")


def require_positive(name: str, value: float) -> None:
    """Raise ``ConfigError`` unless the option is a finite positive number."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < math.inf:
        raise ConfigError(f"{name} is {value!r}, expected a positive number")


def require_sites(rule: str, n: int, f: int, needed: int) -> None:
    """Raise ``TooFewUpdates`` if n is below the number of sites ``needed`` to tolerate f Byzantine ones."""
    if n < needed:
        sites = "site" if needed == 1 else "sites"
        raise TooFewUpdates(f"{rule} needs {needed} {sites} to tolerate {f} Byzantine, got {n}", hint=_TOO_FEW_HINT)


def require_updates(rule: str, n: int, needed: int, condition: str) -> None:
    """Raise ``TooFewUpdates`` if n is below ``needed``. ``condition`` names the requirement in the message."""
    if n < needed:
        updates = "update" if needed == 1 else "updates"
        raise TooFewUpdates(f"{rule} needs {condition}: at least {needed} {updates}, got {n}", hint=_TOO_FEW_HINT)
