"""Notices about the metric that selects a run's best model, and about metrics that are missing at some sites."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator, Mapping, Sequence

from ....metrics.reported import CONSENSUS_DISTANCE
from ....plan import Plan
from ...storage.records import Notice

MAX_LISTED = 20  # names listed in one message
MAX_MISSING = 5  # groups of sites, sites in a group and metrics of a group that a notice names

Report = tuple[str, int, Mapping[str, float]]  # a site's name, number of examples and metrics

_CAUSE = "A site omits a metric that is undefined or not a number, and logs the reason."


def check_reported(plan: Plan, reported: Collection[str]) -> Iterator[Notice]:
    """Warn if the plan's metric is not among those that the sites' evaluations have reported."""
    metric = plan.evaluation.metric
    if not plan.evaluation.every or metric in reported:
        return
    text = f"no site reports the metric {metric!r}, so it can neither select a best model nor reach a target; "
    if reported:
        text += f"reported metrics: {format_choices(metric, reported)}"
    else:
        text += "no evaluation metrics were reported (evaluation.every = 0 turns evaluation off)"
    yield Notice("metric_missing", text)


def check_training_complete(reports: Sequence[Report]) -> Iterator[Notice]:
    """State which training metrics are missing at some sites. Sites may use different code, so this is no warning."""
    if missing := _find_missing(reports):
        text = f"Training metrics are averaged only over the sites that report them: {_describe_missing(missing)}."
        yield Notice("training_metrics_missing", f"{text} {_CAUSE}", "info")


def check_evaluation_complete(
    plan: Plan, reports: Sequence[Report], expected: Collection[str] = ()
) -> Iterator[Notice]:
    """Warn of evaluation metrics that are missing at some sites, or are ``expected`` and missing at all."""
    missing, metric = _find_missing(reports, expected), plan.evaluation.metric
    if metric in missing:
        text = (
            f"The plan's metric {_describe_missing({metric: missing.pop(metric)})}. The best model and the target are "
            "decided by the sites that report it."
        )
        yield Notice("metric_incomplete", f"{text} {_CAUSE}")
    if missing:
        text = f"Evaluation metrics cover only the sites that report them: {_describe_missing(missing)}."
        yield Notice("evaluation_metrics_missing", f"{text} {_CAUSE}", "info")


def check_pooled_complete(plan: Plan, counts: Mapping[str, int]) -> Iterator[Notice]:
    """Warn of securely aggregated metrics that cover fewer examples than others. The sites are not known."""
    total, metric = max(counts.values(), default=0), plan.evaluation.metric
    partial = {name: f"{name!r} covers {count} of {total} examples" for name, count in counts.items() if count < total}
    if metric in partial and counts[metric]:
        text = f"The plan's metric {partial.pop(metric)}, because some sites lack it."
        yield Notice("metric_incomplete", f"{text} {_CAUSE}")
    if partial:
        text = f"Evaluation metrics cover only the sites that report them: {abridge(list(partial.values()))}."
        yield Notice("evaluation_metrics_missing", f"{text} {_CAUSE}", "info")


def _find_missing(reports: Sequence[Report], expected: Collection[str] = ()) -> dict[str, tuple[str, ...]]:
    """Return the sites that lack each metric. Sites without examples have nothing to report."""
    by_site = {site: metrics for site, num_examples, metrics in reports if num_examples}
    names, sites = set(expected).union(*by_site.values()) - {CONSENSUS_DISTANCE}, sorted(by_site)
    missing = {name: tuple(site for site in sites if name not in by_site[site]) for name in sorted(names)}
    return {name: lacking for name, lacking in missing.items() if lacking}


def _describe_missing(missing: Mapping[str, tuple[str, ...]]) -> str:
    by_sites: dict[tuple[str, ...], list[str]] = {}
    for name, sites in missing.items():
        by_sites.setdefault(sites, []).append(repr(name))
    groups = [
        f"{abridge(names)} {'is' if len(names) == 1 else 'are'} missing at {abridge(sites)}"
        for sites, names in by_sites.items()
    ]
    return abridge(groups, "; ")


def abridge(items: Sequence[str], separator: str = ", ") -> str:
    """Join the first few items, and count the rest."""
    more = f" and {len(items) - MAX_MISSING} more" if len(items) > MAX_MISSING else ""
    return separator.join(items[:MAX_MISSING]) + more


def format_choices(wanted: str, names: Collection[str]) -> str:
    """List a bounded number of names, and suggest the one closest to ``wanted``."""
    listed = ", ".join(map(repr, sorted(names)[:MAX_LISTED]))
    if len(names) > MAX_LISTED:
        listed += f" and {len(names) - MAX_LISTED} more"
    by_lower_case = {name.lower(): name for name in sorted(names)}
    close = difflib.get_close_matches(wanted.lower(), by_lower_case, 1)
    return f"{listed} (did you mean {by_lower_case[close[0]]!r}?)" if close else listed
