"""The results of evaluating and adapting a model at a site. They are exact, so they are not private."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field

from pydantic import TypeAdapter

from ...core.counts.intervals import Interval
from ...core.files import write
from ...models.card import Table
from ..storage.home import SiteHome

Sections = dict[str, list[str | Table]]

FEDERATED = "federated"
RECALIBRATED = "recalibrated"
FINE_TUNED = "fine-tuned"
ALONE = "alone"
_RESULTS = "Results on {} held-out examples, with 95% intervals"
_FILE = "comparison.json"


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
        notes: Where the model is from.
    """

    num_examples: int
    metrics: dict[str, Interval]
    classes: dict[str, dict[str, Interval]]
    counts: dict[str, int]
    task_metrics: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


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


def describe_evaluation(result: SiteEvaluation) -> Sections:
    """Return the text and the tables of one model's results."""
    metrics: dict[str, Interval | float] = {**result.metrics, **result.task_metrics}
    table = _tabulate("metric", {name: {"value": value} for name, value in metrics.items()})
    sections: Sections = {_RESULTS.format(result.num_examples): [*result.notes, table]}
    rows = {f"{name} ({result.counts[name]})": rates for name, rates in result.classes.items()}
    if rows:
        sections["Classes"] = [_tabulate("class (cases)", rows)]
    return sections


def describe_comparison(comparison: SiteComparison) -> Sections:
    """Return the text and the tables of a comparison, for the terminal, the dashboard and the model card."""
    sections: Sections = {f"Chosen on the training records: {comparison.chosen}": [*comparison.notes]}
    candidates = comparison.candidates
    if not candidates:
        return sections
    chosen = candidates[comparison.chosen]
    results = {name: one.metrics | one.task_metrics for name, one in candidates.items()}
    sections[_RESULTS.format(chosen.num_examples)] = [_tabulate("model", results)]
    sections["The chosen model minus each other one"] = [_tabulate("model", comparison.gains, sign="+")]
    metric, title = ("dice", "Dice") if "dice" in chosen.metrics else ("sensitivity", "Recall")
    rows = {}
    for name, count in sorted(chosen.counts.items(), key=lambda item: item[1]):
        if count:
            rows[f"{name} ({count})"] = {model: one.classes[name][metric] for model, one in candidates.items()}
    if rows:
        sections[f"{title} of each class, rarest first"] = [_tabulate("class (cases)", rows)]
    return sections


def save_comparison(home: SiteHome, run: str, comparison: SiteComparison) -> None:
    """Keep a comparison for the site's dashboard."""
    write(home.received / run / _FILE, json.dumps(asdict(comparison)), mode=0o600)


def read_comparison(home: SiteHome, runs: Iterable[str]) -> Sections:
    """Describe the comparison of a study with these runs, if it has a readable one."""
    for run in runs:
        with suppress(OSError, ValueError):
            content = (home.received / run / _FILE).read_bytes()
            return describe_comparison(TypeAdapter(SiteComparison).validate_json(content))
    return {}


def _tabulate(heading: str, rows: Mapping[str, Mapping[str, Interval | float]], sign: str = "") -> Table:
    def format_cell(cell: Interval | float | None) -> str:
        if isinstance(cell, Interval):
            return f"{cell.value:{sign}.3f} ({cell.low:{sign}.3f} to {cell.high:{sign}.3f})"
        return "-" if cell is None else f"{cell:.4g}"

    columns = dict.fromkeys(name for row in rows.values() for name in row)
    cells = [[name, *(format_cell(row.get(column)) for column in columns)] for name, row in rows.items()]
    return Table([heading, *columns], cells)
