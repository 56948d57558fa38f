"""The tables and plots of an evaluation's performance."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ....core.metric_direction import POOLED_PREFIX
from ....server.api import performance as tables
from ....web.performance import plot_calibration, plot_roc


def lay_out_performance(pooled: tables.Json, run_labels: Sequence[str] = ()) -> dict[str, Any]:
    """Return the values of the macro ``performance_cards`` for ``Round.pooled``. Plots are SVG with escaped text."""
    performance, labels = pooled["performance"], pooled.get("labels", run_labels)
    curves = []
    for row in performance.get("classes", ()):
        name = tables.name_class(row, labels)
        points = [(1 - one["specificity"]["value"], one["sensitivity"]["value"]) for one in tables.list_roc_points(row)]
        if points:
            auc = f"AUC {tables.format_estimate(row['auc'])}" if row.get("auc") else ""
            curves.append(
                (
                    name,
                    plot_roc(points[::-1], f"ROC curve of {name}", auc),
                    tables.tabulate_thresholds(row),
                )
            )
    bins = [one for one in performance.get("calibration", ()) if one.get("observed")]
    rates = [(one["predicted"], *(one["observed"][key] for key in ("value", "low", "high"))) for one in bins]
    return {
        "note": f"{tables.describe_intervals(performance)} {tables.SELF_REPORTED}",
        "metrics": tables.tabulate_metrics(tables.list_estimates(performance)),
        "classes": tables.tabulate_rates(performance, labels),
        "risks": tables.tabulate_risks(performance),
        "is_noisy": performance.get("noisy", False),
        "curves": curves,
        "calibration": rates and plot_calibration(rates, "Calibration", "", "Predicted probability", "Observed rate"),
    }


def select_curves(num_points: dict[str, int], pooled: tables.Json | None) -> list[str]:
    """Return the metrics to plot by round: the first, and all but the single values that the table of metrics shows."""
    listed = (pooled or {}).get("performance", {}).get("metrics", {})
    names = list(num_points)
    return names[:1] + [
        one for one in names[1:] if num_points[one] > 1 or one.removeprefix(POOLED_PREFIX) not in listed
    ]
