"""Results of a virtual-time run: models, durations and network traffic."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from ...models.modelfile import Model
from ...planning.resolver import RunSpec
from ...server.api.privacy import PrivacyLoss
from ...server.storage.records import Notice, Round, Run
from ..ledger import SimulatedLedger

ActivityKind = Literal["download", "train", "upload", "evaluate"]


@dataclass(frozen=True, slots=True)
class Activity:
    """A site's transfer or computation, which took ``seconds`` and finished at the virtual time ``ended``."""

    site: str
    doing: ActivityKind
    ended: float
    seconds: float
    num_bytes: int = 0


@dataclass(frozen=True, slots=True)
class TimeToTarget:
    """The round, virtual time and total traffic (both directions) at which a run first reached a target."""

    round: int
    seconds: float
    num_bytes: int


@dataclass(frozen=True, slots=True, eq=False)
class TimedRun:
    """The result of a virtual-time run.

    Attributes:
        run: the server's record of the run, including its state and plan.
        rounds: the rounds and their metrics; ``started`` and ``finished`` are virtual times.
        model: the final model. In a gossip run, the merged model, or one site's if there was no global merge.
        model_sha256: the model's digest.
        seconds: the virtual time since ``run.created``.
        stints: the sites' activities, in order of completion.
        notices: the notices that the server recorded at submission and during the run.
        site_metrics: each site's evaluation metrics, by round.
        personal_models: in a personalised run, each site's final model.
        privacy: the privacy statement with the ε that was spent, or "" without differential privacy.
        privacy_loss: that ε as a number.
        spec: the resolver's result at submission, with all notices about the plan.
        ledgers: each site's releases.
    """

    run: Run
    rounds: tuple[Round, ...]
    model: Model
    model_sha256: str
    seconds: float
    stints: tuple[Activity, ...]
    notices: tuple[Notice, ...] = ()
    site_metrics: Mapping[int, Mapping[str, Mapping[str, float]]] = field(default_factory=dict, repr=False)
    personal_models: Mapping[str, Model] = field(default_factory=dict, repr=False)
    privacy: str = ""
    privacy_loss: PrivacyLoss | None = None
    spec: RunSpec | None = field(default=None, repr=False)
    ledgers: Mapping[str, SimulatedLedger] = field(default_factory=dict, repr=False)

    def reached(self, value: float) -> TimeToTarget | None:
        """Return when the plan's metric first reached ``value``, or None if it never did."""
        evaluation = self.run.plan.evaluation.model_copy(update={"target": value})
        for round in self.rounds:
            metric = round.evaluation_metrics.get(evaluation.metric)
            if metric is not None and round.finished is not None and evaluation.reached(metric):
                traffic = count_bytes(self.stints, until=round.finished)
                return TimeToTarget(round.number, round.finished - self.run.created, traffic)
        return None


def count_bytes(stints: Iterable[Activity], *, until: float = float("inf")) -> int:
    """Return the total size of the transfers completed by the time ``until``."""
    return sum(activity.num_bytes for activity in stints if activity.ended <= until)
