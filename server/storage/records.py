"""What the database remembers of runs, rounds and participations, as values.

States are monotone and terminal ones final; ``run_records`` and ``round_records`` see to that.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import lru_cache
from typing import Any, Literal

from ...plan import Plan, Protection
from ...privacy.secagg.planning.fallback import replace_mode
from ...protos.messages import Phase


class RunState(StrEnum):
    """queued → running ⇄ paused → finished, failed or stopped."""

    QUEUED = "queued"
    RUNNING = "running"
    PAUSED = "paused"
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "stopped"

    @property
    def terminal(self) -> bool:
        """Whether the state is final."""
        return self in (RunState.FINISHED, RunState.FAILED, RunState.STOPPED)


ALIVE = (RunState.QUEUED, RunState.RUNNING, RunState.PAUSED)


class RoundState(StrEnum):
    """collecting → closed → committed → evaluated; or spent, from one of the first two."""

    COLLECTING = "collecting"
    CLOSED = "closed"
    COMMITTED = "committed"
    EVALUATED = "evaluated"
    SPENT = "spent"  # what its secure sum opened, or may have, came to nothing


class Verdict(StrEnum):
    """What became of one site in one phase of a round."""

    ASKED = "asked"
    ACCEPTED = "accepted"
    REJECTED = "rejected"  # the server would not take what the site sent
    REFUSED = "refused"  # the site would not or could not do it
    ABSENT = "absent"  # no sign of life until the deadline
    LATE = "late"  # came after the round had closed


@dataclass(frozen=True, slots=True)
class Notice:
    """A statement or warning about a run, shown once per ``code``.

    A recorded notice keeps the text of its first occurrence, in ``round`` (0 if outside any round). ``num_rounds``
    counts the rounds in which it occurred.
    """

    code: str
    text: str
    level: Literal["info", "warning"] = "warning"
    round: int = 0
    num_rounds: int = 0


@dataclass(frozen=True, slots=True)
class Run:
    """A run as recorded."""

    id: str
    name: str
    state: RunState
    reason: str
    plan: Plan
    created: float
    initial_sha256: str
    best_sha256: str | None
    best_value: float | None


@dataclass(frozen=True, slots=True)
class Round:
    """A round as recorded.

    ``target`` updates close it at once, ``quorum`` of them suffice; the cohort was drawn from the
    ``available`` sites. Its ``protection`` is the plan's, or the fallback's. Where its model has noise, ``account``
    is what the run has cost with it (``privacy.account``), and ``next_clip_norm`` the bound for the next one's updates.
    """

    run: str
    number: int
    state: RoundState
    reason: str
    protection: Protection
    attempt: int
    target: int
    quorum: int
    available: frozenset[str]
    base_sha256: str
    base_optimizer_sha256: str | None
    started: float
    finished: float | None
    model_sha256: str | None
    optimizer_sha256: str | None
    base_aggregator_sha256: str | None
    aggregator_sha256: str | None
    training_metrics: Mapping[str, float]
    evaluation_metrics: Mapping[str, float]
    account: str
    next_clip_norm: float | None

    @property
    def latest(self) -> tuple[str, str | None, str | None]:
        """The digests of the model, the optimizer's and the aggregator's state that the run has with this round."""
        if self.model_sha256 is None:
            return self.base_sha256, self.base_optimizer_sha256, self.base_aggregator_sha256
        return self.model_sha256, self.optimizer_sha256, self.aggregator_sha256


@dataclass(frozen=True, slots=True)
class Participation:
    """One site in one phase of one round.

    ``sha256`` names the update file that was accepted, or the site's own model in a gossip run. Once it is combined,
    ``weight`` is what it weighed and ``score`` how far the rule trusted it, smaller being more; None where the rule has
    no such number. ``summed`` says that it is in the sum of a round that is spent. ``combined_in`` is, of an update
    in an asynchronous run, the round whose model it is in, and of one refused for its values the round against which
    that counts; None before that has closed. There too, ``clock`` is what its site's was when it
    was asked (``clocks``). ``seal`` is that with which the site's merge ledger ended, in a gossip run.
    """

    site: str
    phase: Phase
    verdict: Verdict
    code: str
    reason: str
    num_examples: int
    num_steps: int
    sha256: str | None
    metrics: Mapping[str, float]
    weight: float | None
    score: float | None
    summed: bool
    combined_in: int | None
    clock: int
    seal: str


# The code of an update that was received whole and that the aggregation rule left out.
EXCLUDED = "LeftOut"
HANDED_ON = "HandedOn"  # of a site that has left a gossip run, and others have all that it had


@dataclass(frozen=True, slots=True)
class UpdateScore:
    """What the aggregation rule made of one site's update; ``reason`` is empty for one that takes part."""

    round: int  # the one that the update was made for
    weight: float | None
    score: float | None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class NoisedRelease:
    """What is recorded with a model that has noise; the secrets of the rounds in ``still_needed`` are kept.

    It is the ``last`` where the budget allows no other.
    """

    account: str
    next_clip_norm: float | None = None
    still_needed: frozenset[int] = frozenset()
    last: bool = False


def with_protection(run: Run, protection: Protection) -> Run:
    """The run, as if its plan had this protection."""
    if protection == run.plan.protection:
        return run
    return replace(run, plan=replace_mode(run.plan, protection))


@lru_cache(maxsize=64)
def _plan(text: str) -> Plan:
    return Plan.model_validate_json(text)


def run_from(row: sqlite3.Row) -> Run:
    """A row of the table runs."""
    return Run(
        id=row["id"],
        name=row["name"],
        state=RunState(row["state"]),
        reason=row["reason"],
        plan=_plan(row["plan_json"]),
        created=row["created"],
        initial_sha256=row["initial_sha256"],
        best_sha256=row["best_sha256"],
        best_value=row["best_value"],
    )


def round_from(row: sqlite3.Row) -> Round:
    """A row of the table rounds."""
    return _round(tuple(row.keys()), tuple(row))


@lru_cache(maxsize=64)
def _round(names: tuple[str, ...], row: tuple[Any, ...]) -> Round:
    # Every message of a site is held against its round, which is the same row again and again.
    values = dict(zip(names, row, strict=True))
    values["state"] = RoundState(values["state"])
    for name in ("available", "training_metrics", "evaluation_metrics"):
        values[name] = json.loads(values[name])
    return Round(**values | {"available": frozenset(values["available"])})


def participation_from(row: sqlite3.Row) -> Participation:
    """A row of the table participations."""
    return Participation(
        site=row["site"],
        phase=Phase(row["phase"]),
        verdict=Verdict(row["verdict"]),
        code=row["code"],
        reason=row["reason"],
        num_examples=row["num_examples"],
        num_steps=row["num_steps"],
        sha256=row["sha256"],
        metrics=json.loads(row["metrics"]) if row["metrics"] != "{}" else {},
        weight=row["weight"],
        score=row["score"],
        summed=bool(row["summed"]),
        combined_in=row["combined_in"],
        clock=row["clock"],
        seal=row["seal"],
    )
