"""Labels that tell pooled metrics from averages over sites. ``pooled`` is the value of ``Round.pooled``."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ..core.metric_direction import POOLED_PREFIX

MAX_LISTED = 8
TOKENS_PER_EXAMPLE = "tokens_per_example"  # the metric that weights a site's metrics of tokens


def list_site_averages(metrics: Collection[str], pooled: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Return the names of the metrics that are means or medians of the sites' values."""
    return tuple(sorted(set(metrics).difference(pooled["metrics"] if pooled else ())))


def name_clipped(metric: str) -> str:
    """Return the name of a metric whose values were clipped for each example, such as "global/clipped_loss"."""
    prefix, slash, name = metric.rpartition("/")
    return f"{prefix}{slash}clipped_{name}"


def name_interval(metric: str, intervals: Collection[str]) -> str:
    """Return the name under which a round's ``intervals`` have a metric."""
    return name_clipped(metric) if name_clipped(metric) in intervals else metric


def list_private_sites(pooled: Mapping[str, Any] | None) -> list[str]:
    """Return the sites that have added noise to the metrics, although the plan does not ask for it."""
    return list(pooled.get("private_sites", ())) if pooled else []


def label_averages(metrics: Collection[str], pooled: Mapping[str, Any] | None) -> str:
    """Return a short label for a line of metrics, or "" if none of them is an average or has unplanned noise."""
    label = _label_averages(metrics, pooled)
    if metrics and list_private_sites(pooled):
        return ", ".join(filter(None, ("private (noisy)", label)))
    return label


def _label_averages(metrics: Collection[str], pooled: Mapping[str, Any] | None) -> str:
    averages = list_site_averages(metrics, pooled)
    if len(averages) == len(metrics):
        return "averaged over sites" if averages else ""
    if all(name.startswith(POOLED_PREFIX) for name in set(metrics).difference(averages)):
        return f"averaged over sites, except {POOLED_PREFIX}*"
    return f"{_join(averages)} averaged over sites" if averages else ""


def describe_pooling(metrics: Collection[str], pooled: Mapping[str, Any] | None) -> list[str]:
    """Return sentences that say which metrics are pooled and which are averages."""
    sentences, errors = [], pooled.get("standard_errors", {}) if pooled else {}

    def add_errors(names: Collection[str]) -> tuple[str, ...]:
        return tuple(name + (f" (±{errors[name]:.2g})" if name in errors else "") for name in names)

    if metrics and list_private_sites(pooled):
        sentences.append("These metrics include noise for differential privacy; ± is its standard error.")
    if pooled and pooled["metrics"]:
        noise = ", with the standard error of the noise" if errors and not sentences else ""
        sentences.append(f"Pooled over all sites' examples{noise}: {', '.join(add_errors(pooled['metrics']))}.")
    if averages := list_site_averages(metrics, pooled):
        sentences.append(f"Averaged over sites: {_join(add_errors(averages))}.")
    if (group := (pooled or {}).get("private_group")) and len(group["sites"]) > 1:
        values = tuple(f"{name}={interval['value']:.3g}" for name, interval in group["metrics"].items())
        sentences.append(f"Pooled separately over the {len(group['sites'])} sites that add noise: {_join(values)}.")
    for site, own in (pooled or {}).get("private_by_site", {}).items():
        if values := tuple(f"{name}={value:.3g}" for name, value in own.items()):
            sentences.append(f"Not included, and with noise for differential privacy, at {site}: {_join(values)}.")
    return sentences


def _join(names: tuple[str, ...]) -> str:
    return ", ".join(names[:MAX_LISTED]) + (f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else "")


def name_classes(pooled: Mapping[str, Any] | None, labels: Sequence[str]) -> Mapping[str, Any] | None:
    """Add the class names to the pooled tables as "labels", if these have one row for each."""
    if not pooled or not labels:
        return pooled
    rows = pooled.get("confusion_matrix") or next(iter(pooled.get("per_class", {}).values()), ())
    if len(rows) != len(labels):
        return pooled
    return {**pooled, "labels": list(labels)}
