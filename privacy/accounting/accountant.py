"""Composition of privacy events into an (ε, δ) guarantee, with its assumptions."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from ...errors import ConfigError
from ..curve_store import CurveStore
from ..events import (
    Adjacency,
    Event,
    FixedSizeGaussian,
    PoissonSampledGaussian,
    PoissonSampledReplacement,
    Total,
    self_compose,
)
from .adjacency import describe_adjacency, list_samples, require_one_adjacency
from .pld import COARSE, FINE, has_loss_distributions, pld_epsilon, sum_shifts
from .renyi import epsilon as renyi_epsilon

Accountant: TypeAlias = Literal["pld", "rdp"]

MAX_FINE_EPSILON = 10.0  # above this, the faster coarse PLD grid is precise enough
MAX_PLD_EPSILON = 200.0  # above this, an exact ε is of no use and the distributions exhaust memory
MAX_REMEMBERED = 4096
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


# A site asks for one history several times per round: to check, charge and report it.
_remembered: dict[tuple[object, ...], PrivacyLoss] = {}


def compute_privacy_loss(events: Iterable[Event], delta: float, accountant: Accountant = "pld") -> PrivacyLoss:
    """Compose privacy events like ``epsilon``, and return the guarantee with its assumptions."""
    _require_accountant(accountant)
    events = _merge_events(Counter(events))
    if accountant == "rdp" or not has_loss_distributions(events):
        return _compute_loss(events, delta, tries_pld=False)
    key = delta, *(one.sha256 if isinstance(one, Total) else one for one in events)  # a total would keep its curves
    if (loss := _remembered.get(key)) is None:
        if len(_remembered) >= MAX_REMEMBERED:
            _remembered.clear()
        loss = _remembered[key] = _compute_loss(events, delta, tries_pld=True)
    return loss


def add_to_total(earlier: Total | None, counts: Mapping[Event, int], name: str, store: CurveStore) -> Total:
    """Return a total with further events, each a number of times. Its curves are computed when an ε needs them."""
    events = _merge_events(counts)
    sha256, samples, shift = (earlier.sha256, earlier.samples, earlier.shift_squared) if earlier else ("", (), 0.0)
    return Total(
        sha256=hashlib.sha256(f"{sha256}{events!r}".encode()).hexdigest(),
        earlier=earlier,
        events=events,
        samples=tuple({(type(one), _is_poisson_sampled(one)): one for one in (*samples, *events)}.values()),
        shift_squared=shift + sum_shifts(events),
        name=name,
        store=store,
    )


def _merge_events(counts: Mapping[Event, int]) -> tuple[Event, ...]:
    """Merge equal events and sort them, so that the result is bit-identical for any input order."""
    merged: list[Event] = []
    for event in sorted(counts, key=repr):
        merged += [event] * counts[event] if isinstance(event, Total) else [self_compose(event, counts[event])]
    return tuple(merged)


def _compute_loss(events: tuple[Event, ...], delta: float, *, tries_pld: bool) -> PrivacyLoss:
    adjacency, sampling = require_one_adjacency(events), _describe_sampling(list_samples(events))
    bound, tight = renyi_epsilon(events, delta), math.nan
    if tries_pld and bound <= MAX_PLD_EPSILON:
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
        accountant: "pld" for the smaller of two upper bounds, by privacy loss distributions and by RDP.
            "rdp" computes only the latter, which is faster but usually looser. So does "pld" for discrete noise,
            fixed-size batches or a bound above 200.

    Raises:
        ConfigError: δ is out of range, the events mix neighbouring relations, or the accountant is unknown.
    """
    return compute_privacy_loss(events, delta, accountant).epsilon


def _is_poisson_sampled(event: Event) -> bool:
    return isinstance(event, PoissonSampledGaussian | PoissonSampledReplacement) and event.sampling_probability < 1


def _describe_sampling(events: Sequence[Event]) -> str:
    if any(map(_is_poisson_sampled, events)):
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
