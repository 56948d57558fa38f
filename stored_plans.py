"""The reader of plans that were stored or signed, by this release or an earlier one."""

from __future__ import annotations

import json
from typing import Any

from .core.configuration import Settings, validate_json
from .core.protections import RETIRED_MODES
from .errors import ConfigError
from .plan import AGREEMENT, NUMBER_FORMAT_KEYS, STORED, Buffer, ExamplePrivacy, Plan, SecureAggregation

_TABLES: dict[str, type[Settings]] = {"secure": SecureAggregation, "buffer": Buffer, "privacy": ExamplePrivacy}


def read_stored_plan(text: str, source: str = "the plan") -> Plan:
    """Read a plan's JSON without its retired keys. Verify and hash ``text`` itself, never the result.

    If those keys or a retired mode made the run differ from what this release would do, ``Plan.retired`` says so.

    Raises:
        ConfigError: the text is not a plan. The message names ``source``.
    """
    try:
        values = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{source}: Invalid JSON: {error}") from None
    lost = []
    if isinstance(values, dict):
        values.pop("retry_seconds", None)  # it only set when a run fails, which can then be resumed
        lost = [*_drop_keys(values), *_drop_rule_version(values)]
        values = {"privacy": None, "protection": "none", "aggregator": "mean"} | values  # no default of a new plan
    plan = validate_json(Plan, json.dumps(values), source, STORED)
    if plan.protection in RETIRED_MODES:
        lost = [f'protection = "{plan.protection}"']
    if lost:
        plan.retire(f"its plan sets {' and '.join(lost)}, which this version of foedus no longer supports")
    return plan


def _drop_keys(values: dict[str, Any]) -> list[str]:
    """Remove the retired keys, and return those that had an effect."""
    lost = []
    for name, settings in _TABLES.items():
        if not isinstance(table := values.get(name), dict):
            continue
        defaulted = table["defaulted"] if isinstance(table.get("defaulted"), list) else []
        for key in sorted(settings.retired_keys.keys() & table.keys()):
            value = table.pop(key)
            # A new run may ignore a number format, but one that has started must keep it.
            is_format = key in NUMBER_FORMAT_KEYS and value is not None and key not in defaulted
            if is_format or not settings.retired_keys[key].can_ignore(value):
                lost.append(f"{name}.{key} = {value!r:.40}")
    return lost


def _drop_rule_version(values: dict[str, Any]) -> list[str]:
    """Remove the version of the rule "agreement". Today's scores are those of version 3, or of 1 without ``rounds``."""
    if _look_up(values, "aggregator").get("name") != AGREEMENT:
        return []
    _look_up(values, "privacy", "head_schedule", "rule_parameters").pop("version", None)
    version = _look_up(values, "aggregator", "parameters").pop("version", 1)
    return [] if version in (1, 3) else [f"aggregator.parameters.version = {version!r:.40}"]


def _look_up(values: dict[str, Any], *path: str) -> dict[str, Any]:
    for key in path:
        values = table if isinstance(table := values.get(key), dict) else {}
    return values
