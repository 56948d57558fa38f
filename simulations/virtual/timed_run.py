"""What a simulated run has come to, and what it took: virtual seconds, and bytes on every line."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from ...modelfile import Model
from ...server.storage.records import Round, Run

ActivityKind = Literal["download", "train", "upload", "evaluate"]


@dataclass(frozen=True, slots=True)
class Activity:
    """What a site did for a while, and the virtual time when it was done."""

    site: str
    doing: ActivityKind
    ended: float
    seconds: float
    num_bytes: int = 0


@dataclass(frozen=True, slots=True)
class TimeToTarget:
    """When a run was good enough for the first time, and what all lines had carried by then, both ways."""

    round: int
    seconds: float
    num_bytes: int


@dataclass(frozen=True, slots=True, eq=False)
class TimedRun:
    """A run under virtual time.

    Attributes:
        run: as the server has recorded it: its state, the reason for that, its plan.
        rounds: with the metrics of each; ``started`` and ``finished`` are virtual seconds.
        model: the last one; of a gossip run that all sites share, or while each has its own, one of these.
        model_sha256: its name.
        seconds: how long it took, from ``run.created`` on.
        stints: what the sites did meanwhile, in the order in which it was done.
    """

    run: Run
    rounds: tuple[Round, ...]
    model: Model
    model_sha256: str
    seconds: float
    stints: tuple[Activity, ...]

    def reached(self, value: float) -> TimeToTarget | None:
        """When the metric that the plan watches was as good as ``value`` for the first time; None if it never was."""
        evaluation = self.run.plan.evaluation.model_copy(update={"target": value})
        for round in self.rounds:
            measured = round.evaluation_metrics.get(evaluation.metric)
            if measured is not None and round.finished is not None and evaluation.reached(measured):
                carried = count_bytes(self.stints, until=round.finished)
                return TimeToTarget(round.number, round.finished - self.run.created, carried)
        return None


def count_bytes(stints: Iterable[Activity], *, until: float = float("inf")) -> int:
    """What was carried in whole by a time."""
    return sum(stint.num_bytes for stint in stints if stint.ended <= until)
