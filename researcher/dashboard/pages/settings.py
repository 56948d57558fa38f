"""A stored plan as its author would write it, without the keys that foedus adds for its own use."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel

from ....algorithms.private_training.selection import select_private_training
from ....core.parameters import STATISTICS
from ....errors import FoedusError
from ....stored_plans import read_stored_plan

LEADING = ("purpose", "rounds", "protection", "aggregator", "privacy", "training", "evaluation")
IN_HEADING = ("name", "task", "model")


def hide_internals(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the lists of unset keys, the placeholder values of those keys, and the algorithm that tunes DP-SGD."""
    if not plan:
        return {}
    shown = _omit(plan, "defaulted", *plan.get("defaulted", ()))
    shown["secure"] = _omit(plan["secure"], "defaulted", *plan["secure"].get("defaulted", ()))
    privacy = plan["privacy"] or {}
    if privacy.get("tune") != "auto":
        return shown
    tuned = privacy.get("tuned") or ()
    shown["privacy"] = _omit(privacy, "tuned", *tuned)
    shown["training"] = _omit(plan["training"], *tuned)
    if "steps" in tuned:
        shown["training"] = _omit(shown["training"], "epochs")
    return _omit(shown, "algorithm")


def list_settings(plan: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the keys and values that differ from the defaults, the main ones first."""
    try:
        parsed = read_stored_plan(json.dumps(plan))
    except FoedusError:  # such as a plugin that this machine lacks
        return []
    shown = _omit(hide_internals(plan), *IN_HEADING)
    implied = select_private_training(parsed).implied_training
    if implied and all(getattr(parsed.training, key) == value for key, value in implied.items()):
        shown["training"] = _omit(shown["training"], *implied)
    if parsed.example_privacy is not None:  # the sites decide whether it protects examples or people
        shown["privacy"] = _omit(shown["privacy"], "unit")
    if not parsed.trains:
        shown["training"] = _omit(shown["training"], "steps")
    ordered = {key: shown[key] for key in (*LEADING, *shown) if key in shown}
    return list(_list_changed(ordered, parsed, ""))


def _list_changed(table: Mapping[str, Any], parsed: object, prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in _omit(table, STATISTICS).items():
        inner = None
        if key in getattr(parsed, "retired_keys", ()):
            continue
        if isinstance(parsed, BaseModel) and key in type(parsed).model_fields:
            inner = getattr(parsed, key)
            default = type(parsed).model_fields[key].get_default(call_default_factory=True)
            if inner == default and key not in ("name", "unit"):  # these two select the kind of a table
                continue
        if isinstance(value, dict):
            yield from _list_changed(value, inner, f"{prefix}{key}.")
        elif isinstance(value, str):
            yield prefix + key, value
        elif value is not None:
            yield prefix + key, json.dumps(value, ensure_ascii=False)


def _omit(table: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in keys}
