"""What events cost together, with all that has to be said beside the number."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from ...errors import ConfigError
from ..events import Adjacency, Event, FixedSizeGaussian, PoissonSampledGaussian, self_compose
from .adjacency import require_one_adjacency
from .pld import COARSE, FINE, has_dp_accounting, has_loss_distributions, pld_epsilon
from .prv import prv_epsilon
from .renyi import epsilon as renyi_epsilon

Accountant: TypeAlias = Literal["pld", "rdp", "prv"]

MAX_FINE_EPSILON = 10.0  # an ε from which on its third decimal is not worth the time
MAX_PLD_EPSILON = 200.0  # an ε from which on nobody needs it exactly, and loss distributions outgrow memory
_NAMES = {"pld": "privacy loss distributions", "rdp": "Rényi divergences", "prv": "privacy loss random variables"}


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyLoss:
    """An ε, and what it rests on.

    Attributes:
        epsilon: for ``delta``; infinite if something was released as it is.
        accountant: which has found it; "rdp" also where another was asked for and had no answer, and never lower.
        adjacency: the neighbours between which it holds.
        sampling: what must be so for it to hold.
    """

    epsilon: float
    delta: float
    accountant: Accountant
    adjacency: Adjacency
    sampling: str

    def __str__(self) -> str:
        return (
            f"ε = {self.epsilon:.4g} at δ = {self.delta:g}, by {_NAMES[self.accountant]}; neighbours: "
            f"{self.adjacency} one; {self.sampling}"
        )


def compute_privacy_loss(events: Iterable[Event], delta: float, accountant: Accountant = "pld") -> PrivacyLoss:
    """What events cost together; in whichever order, and more with every event.

    Rényi divergences answer where loss distributions cannot (sums of several sites' discrete noise, batches of one
    size, no dp-accounting installed) or would say no more than that nothing is private.

    Raises:
        ConfigError: δ is not within 0 and 1, the events have different neighbours, or there is no such accountant.
    """
    _require_accountant(accountant)
    counted = Counter(events)
    # Equal ones together, in one order: the same to the last bit, whatever order they came in.
    events = tuple(self_compose(event, counted[event]) for event in sorted(counted, key=repr))
    adjacency, sampling = require_one_adjacency(events), _sampling(events)
    bound = renyi_epsilon(events, delta)
    found = None
    if has_loss_distributions(events) and bound <= MAX_PLD_EPSILON:
        if accountant == "prv":
            found = prv_epsilon(events, delta)
        elif accountant == "pld" and has_dp_accounting():
            found = pld_epsilon(events, delta, FINE if bound <= MAX_FINE_EPSILON else COARSE)
    return PrivacyLoss(
        epsilon=bound if found is None else found,
        delta=delta,
        accountant="rdp" if found is None else accountant,
        adjacency=adjacency,
        sampling=sampling,
    )


def epsilon(events: Iterable[Event], delta: float, accountant: Accountant = "pld") -> float:
    """The ε of ``price``.

    Raises:
        ConfigError: as ``price``.
    """
    return compute_privacy_loss(events, delta, accountant).epsilon


def _sampling(events: Sequence[Event]) -> str:
    if any(isinstance(event, PoissonSampledGaussian) and event.sampling_probability < 1 for event in events):
        return "every step's sample is drawn by Poisson, and known to nobody else"
    if any(isinstance(event, FixedSizeGaussian) for event in events):
        return "every step's batch is drawn without replacement, and known to nobody else"
    return "nothing rests on sampling"


def _require_accountant(accountant: str) -> None:
    if accountant == "gdp":
        raise ConfigError(
            "accountant 'gdp' is not offered: the Gaussian approximation says less than what was spent",
            hint="use pld, or rdp for a fast bound",
        )
    if accountant not in get_args(Accountant):
        raise ConfigError(f"accountant is {accountant!r}, expected pld, prv or rdp")
