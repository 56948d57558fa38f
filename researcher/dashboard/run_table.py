"""The table of runs: each run's result and distinguishing settings, and the table's order, filter and pages."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ...core.metric_direction import infer_goal
from ...server.api.messages import RunFigures
from ...server.api.privacy import PrivacyLoss
from ...server.api.results import RunSummary
from .noise import round_to_error
from .pages.settings import hide_internals
from .parameters import Parameters

RUNS_PER_PAGE = 15
LIVE = ("queued", "running", "paused")
NOT_SETTINGS = ("name", "model", "task", "rounds", "purpose", "approval_reference")
Key = tuple[str, ...]  # the path to a setting


@dataclass(frozen=True, slots=True)
class Row:
    """A run in the table. ``plan`` is empty if it was not read, and ``differences`` is set by ``arrange``."""

    run: RunSummary
    plan: Mapping[str, Any] = field(default_factory=dict)
    best: float | None = None
    loss: PrivacyLoss = field(default_factory=PrivacyLoss)
    differences: Sequence[tuple[str, str]] = ()
    best_error: float = 0.0  # the standard error of its privacy noise

    @property
    def metric(self) -> str:
        """The name of the plan's evaluation metric."""
        return str(self.plan["evaluation"]["metric"]) if self.plan else ""


@dataclass(frozen=True, slots=True)
class Table:
    """One page of the rows that match ``filter``. ``sort`` is a column, with "-" in front if it is reversed."""

    rows: Sequence[Row]
    num_matching: int
    page: int
    last_page: int
    sort: str
    filter: str


def is_minimised(plan: Mapping[str, Any]) -> bool:
    """Return whether a lower value of a plan's metric is better."""
    return (plan["evaluation"].get("goal") or infer_goal(plan["evaluation"]["metric"])) == "min"


def make_row(run: RunSummary, figures: RunFigures | None) -> Row:
    """Combine a run from ``ListRuns`` with its figures from ``SummariseRuns``."""
    if figures is None:
        return Row(run)
    best = figures.best and round_to_error(figures.best, figures.best_error)
    return Row(run, figures.plan, best, figures.loss, best_error=figures.best_error)


def arrange(rows: Sequence[Row], parameters: Parameters) -> Table:
    """Filter, sort and page the rows, and find the settings that differ among those that match."""
    text, sort = parameters.get_text("filter"), parameters.get_text("sort")
    sort = sort if sort.removeprefix("-") in _SORT_KEYS else ""
    matching = [row for row in rows if _matches(row, text.casefold().split())]
    matching.sort(key=lambda row: (row.run.state not in LIVE, -row.run.created))
    if sort:
        key = _SORT_KEYS[sort.removeprefix("-")]
        known = sorted((row for row in matching if key(row) is not None), key=key, reverse=sort.startswith("-"))
        matching = known + [row for row in matching if key(row) is None]
    last_page = max(0, len(matching) - 1) // RUNS_PER_PAGE
    page = min(parameters.get_number("page"), last_page)
    shown = slice(page * RUNS_PER_PAGE, (page + 1) * RUNS_PER_PAGE)
    differences = find_differences([row.plan for row in matching])[shown]
    described = [replace(row, differences=found) for row, found in zip(matching[shown], differences, strict=True)]
    return Table(described, len(matching), page, last_page, sort, text)


def find_differences(plans: Sequence[Mapping[str, Any]]) -> list[list[tuple[str, str]]]:
    """Return each plan's settings that differ among the plans of its task, the most unusual first.

    The keys of a table such as ``[aggregator]`` are compared only among the plans that have it with the same name.
    """
    flattened = [dict(_flatten(hide_internals(plan))) for plan in plans]
    sizes = Counter(entry for plan in flattened for entry in _list_groups(plan))
    values: dict[tuple[object, ...], Counter[str]] = defaultdict(Counter)
    for plan in flattened:
        for key, value in plan.items():
            values[_get_group(plan, key[:-1]), key][value] += 1
    has_several_tasks = len({plan[()] for plan in flattened if plan}) > 1

    def list_differences(plan: Mapping[Key, str]) -> list[tuple[str, str]]:
        shares = {
            key: values[group := _get_group(plan, key[:-1]), key][value] / sizes[group]
            for key, value in plan.items()
            if key
        }
        keys = sorted((key for key, share in shares.items() if share < 1), key=shares.__getitem__)
        task = [("task", plan[()])] if plan and has_several_tasks else []
        return task + [(".".join(key), plan[key]) for key in keys]

    return list(map(list_differences, flattened))


def _get_group(plan: Mapping[Key, str], table: Key) -> tuple[object, ...]:
    return plan[()], table, plan[table]


def _list_groups(plan: Mapping[Key, str]) -> set[tuple[object, ...]]:
    return {_get_group(plan, key) for key in plan}


def _flatten(table: Mapping[str, Any], path: Key = ()) -> Iterator[tuple[Key, str]]:
    """Yield every setting as text. A table's own value is its name or "on", and the plan's own value is its task."""
    if not path and not table:
        return
    if path == ("training",):
        table = {"parameters": {}, **table}  # a stored plan omits an empty one
    is_free = path[:2] == ("training", "parameters")  # the task's own keys
    label = "" if is_free else next((key for key in ("task", "name", "unit") if key in table), "")
    yield path, str(table[label]) if label else "on"
    for key, value in table.items():
        if key == label or (not path and key in NOT_SETTINGS):
            continue
        if isinstance(value, dict):
            yield from _flatten(value, (*path, key))
        else:
            text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
            yield (*path, key), "unset" if value is None else text


def _matches(row: Row, words: Sequence[str]) -> bool:
    if not words:
        return True
    settings = {f"{'.'.join(key) or 'task'}={value}".casefold() for key, value in _flatten(row.plan)}
    run = row.run
    text = " ".join((run.id, run.name, run.state, run.submitter, row.plan.get("task", ""), row.plan.get("purpose", "")))
    return all(
        word in text.casefold() or ("=" in word and any(f".{one}".endswith(f".{word}") for one in settings))
        for word in words
    )


def _rank_best(row: Row) -> tuple[str, float] | None:
    return None if row.best is None else (row.metric, row.best if is_minimised(row.plan) else -row.best)


# The order of each column's first click. Rows without a value come last.
_SORT_KEYS: Mapping[str, Callable[[Row], Any]] = {
    "name": lambda row: row.run.name.casefold(),
    "state": lambda row: row.run.state,
    "rounds": lambda row: -row.run.round,
    "best": _rank_best,
    "epsilon": lambda row: row.loss.epsilon,
    "submitter": lambda row: row.run.submitter or None,
    "created": lambda row: -row.run.created,
}
