"""Notices about the metric that selects a run's best model and is compared with its target."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator

from ...core.metric_direction import infer_goal
from ...plan import Plan
from ..storage.records import Notice

MAX_LISTED = 20  # names listed in one message


def describe_direction(plan: Plan) -> Iterator[Notice]:
    """State whether lower or higher values are better, as a warning if that is only an assumption."""
    evaluation = plan.evaluation
    if not evaluation.every:
        return
    better = "higher" if evaluation.larger_is_better else "lower"
    text = f"metric {evaluation.metric!r}: {better} is better"
    if evaluation.target is not None:
        text += f", and the run ends at {evaluation.target:g} or {better}"
    if evaluation.goal or infer_goal(evaluation.metric):
        source = "set by evaluation.goal" if evaluation.goal else "inferred from the name"
        yield Notice("metric_direction", f"{text} ({source})", "info")
    else:
        fix = 'set goal = "min" or "max" under [evaluation]'
        yield Notice("metric_direction", f"{text} (assumed, because it cannot be inferred from the name); {fix}")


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


def format_choices(wanted: str, names: Collection[str]) -> str:
    """List a bounded number of names, and suggest the one closest to ``wanted``."""
    listed = ", ".join(map(repr, sorted(names)[:MAX_LISTED]))
    if len(names) > MAX_LISTED:
        listed += f" and {len(names) - MAX_LISTED} more"
    by_lower_case = {name.lower(): name for name in sorted(names)}
    close = difflib.get_close_matches(wanted.lower(), by_lower_case, 1)
    return f"{listed} (did you mean {by_lower_case[close[0]]!r}?)" if close else listed
