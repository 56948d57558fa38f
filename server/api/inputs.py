"""Read plans and queries that are given as objects, dictionaries or TOML files."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeAlias

from ...core import extensions
from ...core.configuration import load, read_toml, validate
from ...errors import ConfigError
from ...plan import REMAINING, Plan

PlanSource = Plan | Mapping[str, Any] | str | os.PathLike[str]
QuerySource: TypeAlias = "extensions.analytics.Query | Mapping[str, Any] | str | os.PathLike[str]"


def load_plan(
    source: PlanSource, task: str | None = None, overrides: Mapping[str, Any] | None = None
) -> tuple[Plan, Path | None]:
    """Return a validated plan, and the path of the initial model if it names one.

    Args:
        source: A plan, its keys, or a TOML file.
        task: The name of the task that will run. It is the default of the keys ``name`` and ``task``.
        overrides: Top-level keys that replace those of ``source``.

    Raises:
        ConfigError: The plan is invalid, or names another task.
    """
    folder, origin = Path(), "the plan"
    values: Mapping[str, Any]
    if isinstance(source, Plan):
        values = _list_set_keys(source)
    elif isinstance(source, Mapping):
        values = source
    elif isinstance(source, str | os.PathLike):
        path = Path(source).expanduser()
        values, folder, origin = read_toml(path), path.parent, str(source)
    else:
        raise ConfigError(f"the plan is a {type(source).__name__}, expected a Plan, a dictionary or a TOML file's path")
    defaults = {"name": task, "task": task} if task else {}
    plan = validate(Plan, {**defaults, **values, **(overrides or {})}, origin)
    if task and plan.task != task:
        raise ConfigError(
            f"{origin} is for task {plan.task!r}, but the given task is named {task!r}",
            hint=f'set task = "{task}" in the plan, or pass the other task',
        )
    return plan, folder / plan.model if plan.model else None


def load_tabular_plan(source: PlanSource | extensions.no_code.TabularPlan) -> extensions.no_code.TabularPlan | None:
    """Return the validated plan if it has a ``[tabular]`` table, or else None."""
    if not isinstance(source, Plan | Mapping | str | os.PathLike):
        return source if isinstance(source, extensions.no_code.TabularPlan) else None
    is_file = isinstance(source, str | os.PathLike)
    values = read_toml(Path(source).expanduser()) if isinstance(source, str | os.PathLike) else source
    if not isinstance(values, Mapping) or "tabular" not in values:
        return None
    return validate(extensions.no_code.TabularPlan, values, str(source) if is_file else "the plan")


def load_query(source: QuerySource) -> extensions.analytics.Query:
    """Return a validated query, or raise ConfigError."""
    if isinstance(source, extensions.analytics.Query):
        return source
    if isinstance(source, Mapping):
        return validate(extensions.analytics.Query, source, "the query")
    return load(extensions.analytics.Query, Path(source).expanduser())


def _list_set_keys(plan: Plan) -> dict[str, Any]:
    """Return the keys from which ``plan`` was built, so that omitted ones keep adapting to the others."""
    values = {key: getattr(plan, key) for key in plan.model_fields_set}
    if plan.protection_is_auto and not plan.leaves_protection_open:
        values["protection"] = "auto"
    if plan.asks_for_remainder:
        stated = values["privacy"].model_fields_set
        values["privacy"] = {key: value for key, value in values["privacy"] if key in stated}
        values["privacy"]["target_epsilon"] = REMAINING
    return values
