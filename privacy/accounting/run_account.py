"""Cumulative client-level privacy loss of a run, stored with each round."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace

from ...core.valid_json import dump_json
from ..events import Event, event_from_dict, event_to_dict
from .accountant import compute_privacy_loss
from .adjacency import describe_adjacency


@dataclass(frozen=True, slots=True, kw_only=True)
class RunAccount:
    """Client-level guarantee for the models of a run, up to and including one round.

    Attributes:
        events: The events of this round only.
        epsilon: ε of all rounds so far, at ``delta``.
        accountant, adjacency, sampling: See ``PrivacyLoss``.
        target_epsilon: The run's privacy budget, if any.
        rounds_left: Number of further planned rounds that fit the budget.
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
            f"{describe_adjacency(self.adjacency)} one site's updates; {self.sampling}"
        )

    def to_json(self) -> str:
        """Serialise the account for storage."""
        return dump_json(asdict(self) | {"events": [event_to_dict(event) for event in self.events]})


def read_account(text: str) -> RunAccount:
    """Parse the output of ``RunAccount.to_json``, or raise ``Corrupt`` if it has an unknown event."""
    data = json.loads(text)
    return RunAccount(**(data | {"events": tuple(event_from_dict(event) for event in data["events"])}))


def compose_round(before: Iterable[RunAccount], events: tuple[Event, ...], delta: float) -> RunAccount:
    """Compose a round's events with those of all earlier rounds. Raises ``ConfigError`` as ``epsilon`` does."""
    loss = compute_privacy_loss((*(event for account in before for event in account.events), *events), delta)
    return RunAccount(
        events=events,
        epsilon=loss.epsilon,
        delta=delta,
        accountant=loss.accountant,
        adjacency=loss.adjacency,
        sampling=loss.sampling,
    )


def attach_budget(account: RunAccount, target_epsilon: float, rounds_left: int) -> RunAccount:
    """Return a copy of the account with its budget and the number of rounds left."""
    return replace(account, target_epsilon=target_epsilon, rounds_left=rounds_left)
