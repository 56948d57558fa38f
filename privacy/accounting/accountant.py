"""Composition of privacy events into an (ε, δ) guarantee, with its assumptions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from ...errors import ConfigError
from ..events import (
    Adjacency,
    Event,
    FixedSizeGaussian,
    PoissonSampledGaussian,
    PoissonSampledReplacement,
    self_compose,
)
from .adjacency import describe_adjacency, require_one_adjacency
from .pld import COARSE, FINE, has_dp_accounting, has_loss_distributions, pld_epsilon
from .renyi import epsilon as renyi_epsilon

Accountant: TypeAlias = Literal["pld", "rdp"]

MAX_FINE_EPSILON = 10.0  # above this, the faster coarse PLD grid is precise enough
MAX_PLD_EPSILON = 200.0  # above this, an exact ε is of no use and the distributions exhaust memory
_NAMES = {"pld": "privacy loss distributions", "rdp": "Rényi divergences"}


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyLoss:
    """An (ε, δ) guarantee and the assumptions under which it holds.

    Attributes:
        epsilon: ε, which is infinite after a release without noise.
        delta: δ at which ε is stated.
        accountant: The accountant whose upper bound is stated.
        adjacency: The neighbouring relation between datasets. "add or remove" stands for zero-out.
        sampling: Description of the sampling assumption.
    """

    epsilon: float
    delta: float
    accountant: Accountant
    adjacency: Adjacency
    sampling: str

    def __str__(self) -> str:
        return self.describe("")

    def describe(self, unit: str) -> str:
        """State the guarantee, naming its privacy unit."""
        return (
            f"ε = {self.epsilon:.4g} at δ = {self.delta:g}, by {_NAMES[self.accountant]}; neighbours: "
            f"{describe_adjacency(self.adjacency)} one{unit and ' '}{unit}; {self.sampling}"
        )


def compute_privacy_loss(events: Iterable[Event], delta: float, accountant: Accountant = "pld") -> PrivacyLoss:
    """Compose privacy events like ``epsilon``, and return the guarantee with its assumptions."""
    _require_accountant(accountant)
    counts = Counter(events)
    # Merge equal events and sort them, so that the result is bit-identical for any input order.
    events = tuple(self_compose(event, counts[event]) for event in sorted(counts, key=repr))
    adjacency, sampling = require_one_adjacency(events), _describe_sampling(events)
    bound, tight = renyi_epsilon(events, delta), math.nan
    if accountant == "pld" and has_loss_distributions(events) and bound <= MAX_PLD_EPSILON and has_dp_accounting():
        tight = pld_epsilon(events, delta, FINE if bound <= MAX_FINE_EPSILON else COARSE)
    # Both are upper bounds. The grid of the PLD is too coarse for tiny losses, and it cuts off tails of 1e-15.
    is_tighter = tight <= bound
    return PrivacyLoss(
        epsilon=tight if is_tighter else bound,
        delta=delta,
        accountant="pld" if is_tighter else "rdp",
        adjacency=adjacency,
        sampling=sampling,
    )


def epsilon(events: Iterable[Event], delta: float, accountant: Accountant = "pld") -> float:
    """Return the ε of the composition of privacy events.

    Args:
        events: The releases to compose, in any order, such as ``PoissonSampledGaussian`` for DP-SGD.
        delta: Target δ, strictly between 0 and 1.
        accountant: "pld" for the smaller of two upper bounds, by privacy loss distributions (dp-accounting) and by RDP.
            "rdp" computes only the latter, which is faster but usually looser. So does "pld" for discrete noise,
            fixed-size batches or a bound above 200, and without dp-accounting.

    Raises:
        ConfigError: δ is out of range, the events mix neighbouring relations, or the accountant is unknown.
    """
    return compute_privacy_loss(events, delta, accountant).epsilon


def _describe_sampling(events: Sequence[Event]) -> str:
    poisson = PoissonSampledGaussian, PoissonSampledReplacement
    if any(isinstance(event, poisson) and event.sampling_probability < 1 for event in events):
        return "assumes secret Poisson sampling in every step"
    if any(isinstance(event, FixedSizeGaussian) for event in events):
        return "assumes secret sampling without replacement in every step"
    return "no amplification by sampling"


def _require_accountant(accountant: str) -> None:
    if accountant == "gdp":
        raise ConfigError(
            "accountant 'gdp' is not supported, because its approximation can underestimate ε",
            hint="use pld, or rdp for a fast bound",
        )
    if accountant not in get_args(Accountant):
        raise ConfigError(f"accountant is {accountant!r}, expected pld or rdp")
