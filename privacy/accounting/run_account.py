"""What the rounds of a run have cost together, as it is recorded with each of them and shown."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace

from ..events import Event, fields, from_fields
from .accountant import price


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """What a run's models tell of any one site's part in them, up to a round.

    Attributes:
        events: what this round has added.
        epsilon: of all rounds so far, for ``delta``.
        accountant, adjacency, sampling: as of a ``Price``.
        target_epsilon: the budget, if there is one.
        rounds_left: how many more of the plan's rounds it lasts.
    """

    events: tuple[Event, ...]
    epsilon: float
    delta: float
    accountant: str
    adjacency: str
    sampling: str
    target_epsilon: float | None = None
    rounds_left: int | None = None

    def __str__(self) -> str:
        budget = "" if self.target_epsilon is None else f" of {self.target_epsilon:g}"
        rounds = "round" if self.rounds_left == 1 else "rounds"
        left = "" if self.rounds_left is None else f"; the budget lasts {self.rounds_left} more {rounds}"
        return (
            f"ε = {self.epsilon:.4g}{budget} at δ = {self.delta:g} for each site{left}; neighbours: "
            f"{self.adjacency} one site's updates; {self.sampling}"
        )

    def written(self) -> str:
        """As JSON."""
        return json.dumps(asdict(self) | {"events": [fields(event) for event in self.events]})


def read_account(text: str) -> Account:
    """What ``Account.written`` wrote.

    Raises:
        Corrupt: it has an event of a newer foedus.
    """
    found = json.loads(text)
    return Account(**(found | {"events": tuple(from_fields(event) for event in found["events"])}))


def account_after(before: Iterable[Account], events: tuple[Event, ...], delta: float) -> Account:
    """The account with the events of one more round in it.

    Raises:
        ConfigError: as ``price``.
    """
    found = price((*(event for account in before for event in account.events), *events), delta)
    return Account(
        events=events,
        epsilon=found.epsilon,
        delta=delta,
        accountant=found.accountant,
        adjacency=found.adjacency,
        sampling=found.sampling,
    )


def within_budget(account: Account, target_epsilon: float, rounds_left: int) -> Account:
    """The account with what is left of its budget."""
    return replace(account, target_epsilon=target_epsilon, rounds_left=rounds_left)
