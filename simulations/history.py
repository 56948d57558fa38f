"""Per-round history of a simulated run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol

from ..core.frames import add_metrics, make_frame
from ..metrics.labels import list_site_averages
from ..models.modelfile import Model

if TYPE_CHECKING:
    import pandas as pd

    from ..core.notice import Notice
    from ..planning.resolver import RunSpec
    from ..server.api.privacy import PrivacyLoss
    from ..server.api.verdict import RunVerdict


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """Results of one simulated round.

    Attributes:
        number: The round number, starting at 1.
        seconds: Virtual time from the start of the run to the end of this round, or 0 without a virtual clock.
        num_bytes: Cumulative bytes uploaded and downloaded by all sites. Gossip needs a virtual clock for it, and the
            Flower engine reports 0.
        upload_bytes: The part of ``num_bytes`` that was uploaded.
        metrics: Evaluation metrics on held-out examples. Empty if the round was not evaluated.
        site_metrics: Each site's own evaluation metrics. Empty under secure aggregation of the metrics.
        pooled: The names and tables of the metrics that are computed over all sites' examples together, as in a run's
            ``Round.pooled``, or None if there are none.
    """

    number: int
    seconds: float = 0.0
    num_bytes: int = 0
    upload_bytes: int = 0
    metrics: Mapping[str, float]
    site_metrics: Mapping[str, Mapping[str, float]] = field(default_factory=dict, repr=False, compare=False)
    pooled: Mapping[str, Any] | None = field(default=None, repr=False, compare=False)

    @property
    def site_averages(self) -> tuple[str, ...]:
        """The names of the metrics that are means or medians of the sites' values."""
        return list_site_averages(self.metrics, self.pooled)

    @property
    def download_bytes(self) -> int:
        """Cumulative bytes downloaded by all sites."""
        return self.num_bytes - self.upload_bytes

    def to_row(self, number_key: str) -> dict[str, float]:
        """Return the fields and metrics as one row. A metric with the name of a field gets the prefix "metrics/"."""
        return add_metrics(
            {number_key: self.number, "seconds": self.seconds, "num_bytes": self.num_bytes}, self.metrics
        )


class _Reporter(Protocol):
    """Computes ``History.reported`` and ``History.verdict`` on request."""

    def report(self, history: History) -> History: ...

    def decide(self, history: History) -> RunVerdict | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """Results of a simulation.

    Attributes:
        rounds: All rounds.
        model: The final model.
        notices: The statements and warnings of submission, followed by those of the run.
        personal_models: In a personalised run, each site's final model by name.
        privacy: The privacy statement with the ε that was spent, as in ``Run.privacy``, or "" without differential
            privacy.
        spec: What the resolver made of the plan. ``spec.plan`` is the plan that a server would run.
        privacy_loss: The training ε that the dashboard shows, as ``epsilon``, with a ``note`` on its unit and limits.
    """

    rounds: tuple[Round, ...]
    model: Model
    notices: tuple[Notice, ...] = ()
    personal_models: Mapping[str, Model] = field(default_factory=dict, repr=False)
    privacy: str = ""
    spec: RunSpec | None = field(default=None, repr=False)
    privacy_loss: PrivacyLoss | None = field(default=None, repr=False)
    _reporter: _Reporter | None = field(default=None, repr=False, compare=False)

    @property
    def reported(self) -> History:
        """The history with the noisy metrics and the privacy statement that real sites would send.

        The first access evaluates each held-out example, so read it before you pickle the history. It is the history
        itself without DP-SGD or distributed DP, and with ``[evaluation.privacy]``.
        """
        return self._reporter.report(self) if self._reporter else self

    @property
    def verdict(self) -> RunVerdict | None:
        """The verdict of a real run on ``reported``, with the defences that were off. None without a simulation."""
        return self._reporter.decide(self) if self._reporter else None

    def curve(self, metric: str, over: Literal["round", "seconds"] = "round") -> list[tuple[float, float]]:
        """Return a (round or seconds, value) pair for each round that reports the metric."""
        return [
            (round.number if over == "round" else round.seconds, round.metrics[metric])
            for round in self.rounds
            if metric in round.metrics
        ]

    def frame(self) -> pd.DataFrame:
        """Return a pandas DataFrame with a row per round and a column per metric. Requires pandas."""
        return make_frame(round.to_row("round") for round in self.rounds)

    def site_frame(self) -> pd.DataFrame:
        """Return a pandas DataFrame with a row per evaluated round and site, and a column per metric."""
        rows = (
            add_metrics({"round": round.number, "site": site}, metrics)
            for round in self.rounds
            for site, metrics in round.site_metrics.items()
        )
        return make_frame(rows, ("round", "site"))
