"""The results of evaluating and adapting a model at a site. They are exact, so they are not private."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...core.counts.intervals import Interval

FEDERATED = "federated"
RECALIBRATED = "recalibrated"
FINE_TUNED = "fine-tuned"
ALONE = "alone"


@dataclass(frozen=True)
class SiteEvaluation:
    """A model's results on a site's held-out records. Each interval has a ``value``, and a 95% ``low`` and ``high``.

    Attributes:
        num_examples: The number of held-out examples.
        metrics: The task's "loss"; a classifier's "accuracy", "mean_recall" and "auc"; a segmentation's "dice". With a
            threshold, also the "sensitivity", "specificity" and "precision" that it gives.
        classes: The metrics of each class, by name.
        counts: The number of cases of each class.
        task_metrics: The task's other metrics, without intervals.
    """

    num_examples: int
    metrics: dict[str, Interval]
    classes: dict[str, dict[str, Interval]]
    counts: dict[str, int]
    task_metrics: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class SiteComparison:
    """The candidates "federated", "recalibrated", "fine-tuned" and "alone" on a site's held-out records.

    Attributes:
        chosen: The candidate that was chosen, on training records only.
        candidates: The results of each candidate. It is empty if the site has no held-out records.
        gains: The chosen candidate's metrics minus each other one's, with paired intervals.
        notes: What to know before using the model, such as a class that it recalls less often.
        threshold: The lowest probability that counts as positive, if a sensitivity was asked for.
    """

    chosen: str
    candidates: dict[str, SiteEvaluation]
    gains: dict[str, dict[str, Interval]]
    notes: list[str]
    threshold: float | None = None
