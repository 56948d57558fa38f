"""What the rounds of a run have cost together, as it is recorded with each of them and shown."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace

from ..events import Event, event_from_dict, event_to_dict
from .accountant import compute_privacy_loss


@dataclass(frozen=True, slots=True, kw_only=True)
class RunAccount:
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

    def to_json(self) -> str:
        """As JSON."""
        return json.dumps(asdict(self) | {"events": [event_to_dict(event) for event in self.events]})


def read_account(text: str) -> RunAccount:
    """What ``Account.written`` wrote.

    Raises:
        Corrupt: it has an event of a newer foedus.
    """
    found = json.loads(text)
    return RunAccount(**(found | {"events": tuple(event_from_dict(event) for event in found["events"])}))


def compose_round(before: Iterable[RunAccount], events: tuple[Event, ...], delta: float) -> RunAccount:
    """The account with the events of one more round in it.

    Raises:
        ConfigError: as ``price``.
    """
    found = compute_privacy_loss((*(event for account in before for event in account.events), *events), delta)
    return RunAccount(
        events=events,
        epsilon=found.epsilon,
        delta=delta,
        accountant=found.accountant,
        adjacency=found.adjacency,
        sampling=found.sampling,
    )


def attach_budget(account: RunAccount, target_epsilon: float, rounds_left: int) -> RunAccount:
    """The account with what is left of its budget."""
    return replace(account, target_epsilon=target_epsilon, rounds_left=rounds_left)
