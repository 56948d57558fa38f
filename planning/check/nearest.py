"""Search for the nearest plan that can run.

The search never gives up secure aggregation or differential privacy. It prefers the same number of sites, then the same
mode, then the same rule, and keeps every other setting that is not in the way. If the rule is robust only by default,
the mean is preferred to removing keys that the author has set.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

from ...core.configuration import validate
from ...errors import ConfigError
from ...plan import MIN_MASKED_SITES, Plan
from ...privacy.committee.protocol.descriptor import MAX_UPLOADS
from ..rule_choice import RULE_OPTIONS

Changes: TypeAlias = dict[str, Any]  # new values by dotted key, such as "cohort.quorum"; None removes the key

_OPTIONAL_KEYS = {  # by table: keys that the search may remove
    "aggregator": (*RULE_OPTIONS, "pre", "clip_norm", "reject_norm", "weighting", "buffers", "buckets"),
    "cohort": ("minimum", "count", "fraction", "quorum", "over_selection", "late", "deadline_seconds"),
    "buffer": ("algorithm", "staleness", "max_staleness"),
    "secure": ("min_sites", "min_honest", "colluders", "clip_norm"),
    "privacy": ("population", "separation", "mechanism", "clipping"),
}
_SIZE_KEYS = ("cohort.minimum", "cohort.quorum", "buffer.size")
_MAX_SIZE_TRIED = 64


@dataclass(frozen=True, slots=True)
class NearestPlan:
    """Changes with which a plan can run among ``num_sites`` sites."""

    changes: Mapping[str, Any]
    num_sites: int

    def describe(self, num_sites: int) -> str:
        """Describe the changes to a federation of ``num_sites`` sites (0 if unknown) and its plan."""
        steps = [
            f"remove {key}" if value is None else f"set {key} = {json.dumps(value)}"
            for key, value in self.changes.items()
        ]
        return "; ".join([*steps, f"use {self.num_sites} sites"] if self.num_sites != num_sites else steps)


def apply_changes(values: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a plan's TOML values with the changes made."""
    changed = copy.deepcopy(_spell_out(values))
    for key, value in changes.items():
        table, _, name = key.rpartition(".")
        if value is not None:
            if table and changed.get(table) is None:
                changed[table] = {}
            (changed[table] if table else changed)[name] = value
        else:
            (changed.get(table) or {} if table else changed).pop(name, None)
    return changed


def find_nearest(
    values: Mapping[str, Any], num_sites: int, require: Callable[[Plan, int], object]
) -> NearestPlan | None:
    """Return the nearest plan that passes a check, or None if the search finds none.

    Args:
        values: The TOML values of a well-formed plan.
        num_sites: Number of sites, or 0 to keep the rule and use as many sites as it needs.
        require: Raises ConfigError unless a plan can run with a number of sites.
    """

    def passes(changes: Changes, n: int) -> bool:
        try:
            require(validate(Plan, apply_changes(values, changes), "the plan"), n)
        except ConfigError:
            return False
        return True

    plan, values = validate(Plan, values, "the plan"), _spell_out(values)
    if plan.leaves_rule_open and passes(mean := {"aggregator.name": "mean"}, num_sites or MIN_MASKED_SITES):
        return NearestPlan(mean, num_sites or MIN_MASKED_SITES)
    for choice, n in _list_choices(plan, num_sites):
        changes = _reset_options(plan, min(n, MAX_UPLOADS), choice) | choice
        changes = {key: value for key, value in changes.items() if value != _look_up(values, key)}
        if passes(changes, n):
            return NearestPlan(_minimise(changes, n, passes), n)
    return None


def _minimise(changes: Changes, num_sites: int, passes: Callable[[Changes, int], bool]) -> Changes:
    """Undo every change that is not needed, and lower the sizes that were set."""
    while True:
        fewer = ({key: value for key, value in changes.items() if key != undone} for undone in changes)
        if (found := next((each for each in fewer if passes(each, num_sites)), None)) is None:
            break
        changes = found
    for key in (key for key in _SIZE_KEYS if changes.get(key)):
        lowered = (changes | {key: size} for size in range(1, min(changes[key], _MAX_SIZE_TRIED)))
        changes = next((each for each in lowered if passes(each, num_sites)), changes)
    return changes


def _list_choices(plan: Plan, num_sites: int) -> Iterator[tuple[Changes, int]]:
    """Yield choices of coordinator, mode and rule, each with a number of sites, nearest first."""
    choices = [mode | rule for mode in _list_modes(plan) for rule in _list_rules(plan)]
    if num_sites:
        yield from ((choice, num_sites) for choice in choices)
    f = plan.aggregator.f or 1
    sizes = {1, MIN_MASKED_SITES, 4, 5, 2 * f + 1, 2 * f + 3, 4 * f + 3, plan.cohort.sites_needed}
    yield from ((choice, n) for choice in choices for n in sorted(sizes) if num_sites < n <= MAX_UPLOADS)


def _list_modes(plan: Plan) -> Iterator[Changes]:
    masked_gossip = plan.gossip is not None and plan.gossip.mixing == "masked"
    protected = plan.protection != "none" or masked_gossip or plan.secure.noise != "none"
    auto: Changes = {"protection": "auto"} if protected else {}
    if plan.gossip is None or plan.protection == "none":
        yield {}
    if plan.gossip is None and protected:
        yield auto
    if plan.coordinator != "synchronous":
        clipped = plan.gossip is not None and plan.gossip.mixing == "clipped"
        rule = {"aggregator.name": "median"} if clipped and plan.aggregator.name == "mean" else {}
        yield {"coordinator": None, "buffer": None, "gossip": None} | auto | rule


def _list_rules(plan: Plan) -> Iterator[Changes]:
    yield {}
    rule = plan.aggregator
    without_options: Changes = {f"aggregator.{key}": None for key in RULE_OPTIONS}
    if rule.name == "mean" or plan.site_privacy is not None or plan.secure.noise != "none":  # these need the mean
        yield without_options | {"aggregator.name": "mean", "aggregator.f": None}
        return
    for f in range(min(rule.f or 1, _MAX_SIZE_TRIED), 0, -1):
        yield {"aggregator.f": f}
        yield without_options | {"aggregator.name": "trimmed-mean", "aggregator.f": f}


def _reset_options(plan: Plan, num_sites: int, choice: Changes) -> Changes:
    """Return changes that remove every optional key and size the cohort for ``num_sites`` sites."""
    changes: Changes = {f"{table}.{key}": None for table, keys in _OPTIONAL_KEYS.items() for key in keys}
    keeps_coordinator = "coordinator" not in choice
    if plan.gossip is not None and keeps_coordinator:
        return changes | {"server_optimizer": None}
    if plan.aggregator.reference is not None:
        del changes["aggregator.reference"]
    changes["aggregator.buffers"] = "local"
    if plan.buffer is not None and keeps_coordinator:
        changes |= {"buffer.size": num_sites, "cohort.quorum": num_sites}
    else:
        changes["cohort.count" if plan.site_privacy else "cohort.minimum"] = num_sites
    if plan.site_privacy is not None:
        changes |= {"secure.noise": None, "secure.noise_multiplier": None}
        changes |= {"secure.clip_norm": plan.site_privacy.clip_norm}
    return changes


def _spell_out(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values with a table in place of ``aggregator = "NAME"``, and None for ``privacy = "none"``."""
    spelt = dict(values)
    if isinstance(rule := spelt.get("aggregator"), str):
        spelt["aggregator"] = {"name": rule}
    return spelt | {"privacy": None} if spelt.get("privacy") == "none" else spelt


def _look_up(values: Mapping[str, Any], key: str) -> Any:
    table, _, name = key.rpartition(".")
    return (values.get(table) or {} if table else values).get(name)
