"""Chart specifications, which ``static/charts.js`` draws with uPlot and lists as tables."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from ...core.output import escape
from ...protos.v1 import operations_pb2 as pb
from .noise import collect_noisy

Values = Mapping[int, float]  # by round


@dataclass(frozen=True, slots=True)
class Series:
    """A line. ``style`` is "line", "limit" (dashed), or "low" or "high" for the edges of a band."""

    label: str
    values: Values
    style: str = "line"


def specify(y_label: str, series: Sequence[Series], *, unit: str = "", from_zero: bool = False) -> str:
    """Return a chart as JSON, or "" if it has no values. With the ``unit`` "bytes", values are shown as sizes."""
    shown = [one for one in series if one.values]
    rounds = sorted({number for one in shown for number in one.values})
    if not rounds:
        return ""
    lines = [
        {"label": escape(one.label), "style": one.style, "values": [_round(one.values.get(k)) for k in rounds]}
        for one in shown
    ]
    chart = {"label": escape(y_label), "unit": unit, "fromZero": from_zero, "rounds": rounds, "series": lines}
    return json.dumps(chart, separators=(",", ":"))


def collect(curves: pb.Curves, read: Callable[[pb.CurvePoint], float | None]) -> Values:
    """Return the values that ``read`` finds in the points."""
    return {point.round: value for point in curves.points if (value := read(point)) is not None}


def collect_metric(curves: pb.Curves, name: str, *, training: bool = False) -> Values:
    """Return an evaluation or training metric."""
    return collect(curves, lambda point: (point.training_metrics if training else point.evaluation_metrics).get(name))


def specify_metric(curves: pb.Curves, name: str, *, is_noisy: bool = False) -> str:
    """Chart a metric in evaluation and training, with the interval of its noise or else its range over the sites."""
    noisy = collect_noisy(curves, name)
    evaluated = {**collect_metric(curves, name), **{number: one.value for number, one in noisy.items()}}
    series = [
        Series("Evaluation (noisy)" if is_noisy else "Evaluation", evaluated),
        Series("Training", collect_metric(curves, name, training=True)),
    ]
    if is_noisy:  # a small site's own value is almost pure noise
        series += [
            Series("95% interval: low", {number: one.low for number, one in noisy.items()}, "low"),
            Series("95% interval: high", {number: one.high for number, one in noisy.items()}, "high"),
        ]
    elif name in curves.metrics[:1]:
        series += [
            Series("Lowest site", collect(curves, lambda p: p.lowest if p.HasField("lowest") else None), "low"),
            Series("Highest site", collect(curves, lambda p: p.highest if p.HasField("highest") else None), "high"),
        ]
    return specify(name, series)


def specify_epsilon(curves: pb.Curves, budget: float | None) -> str:
    """Chart the site-level privacy loss against its budget."""
    spent = collect(curves, lambda point: point.epsilon if point.HasField("epsilon") else None)
    limit = Series("Budget", dict.fromkeys(spent, budget) if budget else {}, "limit")
    return specify("Cumulative ε", [Series("Spent", spent), limit], from_zero=True)


def specify_traffic(curves: pb.Curves) -> str:
    """Chart the bytes of each round."""
    down = collect(curves, lambda point: point.traffic.download_bytes if point.HasField("traffic") else None)
    up = collect(curves, lambda point: point.traffic.upload_bytes if point.HasField("traffic") else None)
    series = [Series("Downloaded by sites", down), Series("Uploaded by sites", up)]
    return specify("Traffic per round", series, unit="bytes", from_zero=True)


def _round(value: float | None) -> float | None:
    return float(f"{value:.7g}") if value is not None and math.isfinite(value) else None
