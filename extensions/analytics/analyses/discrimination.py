"""Evaluate predicted risks from summed counts: the AUC, the Brier score, and the ROC and calibration curves.

A site counts its events and non-events in fixed bins of the log odds. These resolve small risks as finely as large
ones, so rare outcomes need no other bins.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ..answer import Integers
from .method import Floats
from .results import Figure, Heading, Table

BINS_PER_LOGIT = 32
MAX_LOGIT = 16  # the outermost bins also take all risks within 1e-7 of 0 or 1
NUM_BINS = 2 * MAX_LOGIT * BINS_PER_LOGIT
NUM_COUNTS = 2 * NUM_BINS + 1  # non-events by bin, events by bin, and the sum of squared errors
ERROR_SCALE = 1 << 26  # a site's sum fits a counter up to 16 million records
MAX_ROC_SEGMENTS = 200
NUM_CALIBRATION_GROUPS = 10
Z_95 = 1.959963984540054

_LOGITS = (np.arange(NUM_BINS + 1) - NUM_BINS / 2) / BINS_PER_LOGIT
_EDGES = 1 / (1 + np.exp(-_LOGITS))
_CENTRES = 1 / (1 + np.exp(-(_LOGITS[:-1] + _LOGITS[1:]) / 2))


@dataclass(frozen=True, slots=True, kw_only=True)
class Discrimination:
    """The performance of predicted risks over all sites.

    Attributes:
        num_records: The number of records evaluated.
        num_events: The number of them whose outcome is 1.
        auc: The area under the ROC curve. Risks in the same bin count as tied.
        auc_low, auc_high: Its 95% interval, from DeLong's variance on the logit scale.
        brier: The mean squared error of the risks.
        tables: The tables "roc" and "calibration".
        figures: Their plots.
    """

    num_records: int
    num_events: int
    auc: float
    auc_low: float
    auc_high: float
    brier: float
    tables: tuple[Table, ...]
    figures: tuple[Figure, ...]


def count_risks(risks: Floats, outcomes: Floats) -> Integers:
    """Return a site's ``NUM_COUNTS`` counts, from risks between 0 and 1 and outcomes of 0 or 1. NaNs are skipped."""
    is_known = ~(np.isnan(risks) | np.isnan(outcomes))
    risks, is_event = np.clip(risks[is_known], 0, 1), outcomes[is_known] == 1
    bins = np.searchsorted(_EDGES[1:-1], risks, side="right")
    squared_errors = np.rint(np.square(risks - is_event) * ERROR_SCALE).astype(np.int64)
    return np.append(np.bincount(bins + NUM_BINS * is_event, minlength=2 * NUM_BINS), squared_errors.sum())


def evaluate_risks(counts: Integers, withhold_below: int, *, is_held_out: bool = False) -> Discrimination | None:
    """Evaluate the sum of the sites' counts. Return None if there are too few events or non-events to report.

    The plots state whether the records were held out, since an exported plot has no caption.
    """
    non_events, events = counts[:NUM_BINS], counts[NUM_BINS:-1]
    if counts.min() < 0 or min(events.sum(), non_events.sum()) < max(withhold_below, 2):
        return None
    sizes = events + non_events
    num_records = int(sizes.sum())
    auc, low, high = _estimate_auc(events, non_events)

    # Calibration groups are unions of ROC segments, so subtracting the two tables gives no smaller group.
    segments = _group(sizes, MAX_ROC_SEGMENTS, withhold_below)
    groups = segments[_group(np.add.reduceat(sizes, segments), NUM_CALIBRATION_GROUPS, withhold_below)]
    label = "Held-out" if is_held_out else "Apparent"
    roc_columns = {"x": "false_positive_rate", "y": "sensitivity"}
    calibration_columns = {"x": "predicted", "y": "observed", "low": "low", "high": "high"}
    return Discrimination(
        num_records=num_records,
        num_events=int(events.sum()),
        auc=auc,
        auc_low=low,
        auc_high=high,
        brier=int(counts[-1]) / ERROR_SCALE / num_records,
        tables=(_tabulate_roc(events, non_events, segments), _tabulate_calibration(events, sizes, groups)),
        figures=(
            Figure(
                kind="roc",
                title="ROC curve",
                annotation=f"{label} AUC {auc:.3f} (95% CI {low:.3f} to {high:.3f})",
                table="roc",
                columns=roc_columns,
                x_label="1 - specificity",
            ),
            Figure(
                kind="calibration",
                title="Calibration",
                annotation=f"{label} calibration",
                table="calibration",
                columns=calibration_columns,
                x_label="Predicted risk",
            ),
        ),
    )


def _estimate_auc(events: Integers, non_events: Integers) -> tuple[float, float, float]:
    num_events, num_non_events = int(events.sum()), int(non_events.sum())
    non_events_below = (np.cumsum(non_events) - non_events / 2) / num_non_events
    events_above = 1 - (np.cumsum(events) - events / 2) / num_events
    auc = float(events @ non_events_below) / num_events
    if not 0 < auc < 1:
        # DeLong's variance is 0 here. Use the exact binomial bound for as many independent pairs as there are.
        bound = 0.025 ** (1 / min(num_events, num_non_events))
        return (1.0, bound, 1.0) if auc >= 1 else (0.0, 0.0, 1 - bound)
    variance = float(events @ np.square(non_events_below - auc)) / (num_events * (num_events - 1))
    variance += float(non_events @ np.square(events_above - auc)) / (num_non_events * (num_non_events - 1))
    factor = math.exp(Z_95 * math.sqrt(variance) / (auc * (1 - auc)))
    odds = auc / (1 - auc)
    return auc, odds / (odds + factor), odds / (odds + 1 / factor)


def _group(sizes: Integers, max_groups: int, min_size: int) -> Integers:
    """Return the first index of each run of bins, for runs of about equal size and at least ``min_size`` records."""
    total, cumulative = int(sizes.sum()), np.cumsum(sizes)
    starts, done = [0], 0
    for index in np.searchsorted(cumulative, np.arange(1, max_groups) * total / max_groups):
        if min(cumulative[index] - done, total - cumulative[index]) >= max(min_size, 1):
            starts.append(int(index) + 1)
            done = cumulative[index]
    return np.array(starts, np.int64)


def _tabulate_roc(events: Integers, non_events: Integers, starts: Integers) -> Table:
    descending = starts[::-1]
    false_positives, true_positives = (np.cumsum(one[::-1])[::-1][descending] for one in (non_events, events))
    thresholds = np.where(descending == 0, 0.0, _EDGES[descending])
    points = np.column_stack([thresholds, false_positives / non_events.sum(), true_positives / events.sum()])
    return Table(
        name="roc",
        title="ROC curve",
        headings=(
            Heading(key="threshold", label="Risk at or above"),
            Heading(key="false_positive_rate", label="1 - specificity", format="proportion"),
            Heading(key="sensitivity", label="Sensitivity", format="proportion"),
        ),
        rows=((None, 0.0, 0.0), *map(tuple, points.tolist())),
        is_shown=False,
    )


def _tabulate_calibration(events: Integers, sizes: Integers, starts: Integers) -> Table:
    num_records = np.add.reduceat(sizes, starts)
    predicted = np.add.reduceat(sizes * _CENTRES, starts) / num_records
    observed = np.add.reduceat(events, starts) / num_records
    weight = Z_95**2 / num_records
    centre = (observed + weight / 2) / (1 + weight)
    margin = np.sqrt(weight * observed * (1 - observed) + weight**2 / 4) / (1 + weight)
    low, high = np.clip(centre - margin, 0, observed), np.clip(centre + margin, observed, 1)
    return Table(
        name="calibration",
        title="Calibration by group of predicted risk",
        headings=(
            Heading(key="records", label="Records", format="count"),
            Heading(key="predicted", label="Mean predicted risk", format="proportion"),
            Heading(key="observed", label="Observed risk", format="proportion"),
            Heading(key="low", label="95% CI low", format="proportion"),
            Heading(key="high", label="95% CI high", format="proportion"),
        ),
        rows=tuple(zip(*(one.tolist() for one in (num_records, predicted, observed, low, high)), strict=True)),
        notes=("Predicted risks are rounded by up to 1.6% of their value. The intervals are Wilson's.",),
        is_shown=False,
    )
