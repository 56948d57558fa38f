"""Comparison of a run's plan with the plan that was signed and the signed requests to change it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from ...core.parameters import list_statistics
from ...plan import DEFAULT_MIN_SITES, MIN_MASKED_SITES, Plan
from .statements import AmendRequest, ExtendRequest

Values = dict[str, Any]  # a plan's settings by dotted key, such as "cohort.quorum"

# The server fits these to the sites that an amendment leaves.
_SIZES: Final = (
    "cohort.minimum",
    "cohort.count",
    "cohort.quorum",
    "buffer.size",
    "secure.min_sites",
    "secure.min_honest",
)
_LIMITS: Final = ("deadline_seconds", "round_seconds", "straggler_factor", "reconnect_seconds", "patience_seconds")


def list_unsigned_keys(signed: Plan, changes: Sequence[AmendRequest | ExtendRequest], plan: Plan) -> list[str]:
    """Return the keys in which ``plan`` differs from ``signed`` although none of ``changes`` asks for that."""
    expected, actual = _flatten_plan(signed), _flatten_plan(plan)
    if signed.site_privacy is not None:
        stated_noise = signed.site_privacy.noise_multiplier
        if stated_noise is None:
            _accept(expected, actual, "privacy.noise_multiplier")  # the server both calibrates and adds this noise
    for change in changes:
        if isinstance(change, ExtendRequest):
            _extend(expected, actual, change, signed)
        else:
            _amend(expected, actual, change)
    if any(isinstance(change, ExtendRequest) for change in changes):  # the run may have ended early
        expected["rounds"] = min(expected["rounds"], actual["rounds"])
        if actual["evaluation.target"] is None:  # an extension removes a target that was reached
            expected["evaluation.target"] = None
    expected["training"], actual["training"] = signed.trains, plan.trains  # no extension makes an evaluation train
    expected["secure.min_sites"] = max(expected["secure.min_sites"], _find_fewest_sites(signed, changes))
    return sorted(key for key in expected.keys() | actual.keys() if expected.get(key) != actual.get(key))


def _find_fewest_sites(signed: Plan, changes: Sequence[AmendRequest | ExtendRequest]) -> int:
    """Return the lowest ``secure.min_sites`` that the amendments allow."""
    floor = signed.secure.min_sites
    for change in changes:
        if isinstance(change, AmendRequest) and (change.remove_sites or change.quorum):
            floor = min(floor, change.quorum or floor)
            if floor <= DEFAULT_MIN_SITES:  # it may be the default, which follows the number of sites
                floor = min(floor, MIN_MASKED_SITES)
    return floor


def _extend(expected: Values, actual: Values, change: ExtendRequest, signed: Plan) -> None:
    privacy = signed.example_privacy
    has_target = privacy is not None and (privacy.target_epsilon or list_statistics(signed.training.parameters))
    if change.exceed_epsilon or not has_target:  # otherwise it can only make up for an early end
        expected["rounds"] += change.rounds
    if change.target is not None:
        expected["evaluation.target"] = change.target
    if change.exceed_epsilon and signed.site_privacy is not None:
        _accept(expected, actual, "privacy.target_epsilon")


def _amend(expected: Values, actual: Values, change: AmendRequest) -> None:
    added, removed = {*change.add_sites}, {*change.remove_sites}
    expected["cohort.exclude"] = expected["cohort.exclude"] - added
    if expected["cohort.sites"]:
        expected["cohort.sites"] = (expected["cohort.sites"] | added) - removed
    else:
        expected["cohort.exclude"] |= removed
    expected |= {f"cohort.{key}": value for key, value in change.limits.items() if key in _LIMITS}
    for key in _SIZES:
        # An unset size stands for all sites.
        has_grown = (actual.get(key) or math.inf) >= (expected.get(key) or math.inf)
        if removed or change.quorum is not None or (added and has_grown):
            _accept(expected, actual, key)
    if change.quorum is not None:
        expected["cohort.quorum"] = change.quorum


def _accept(expected: Values, actual: Values, key: str) -> None:
    expected[key] = actual.get(key)


def _flatten_plan(plan: Plan) -> Values:
    values = dict(_flatten(plan.model_dump(mode="json", exclude={"model"})))
    values.pop("secure.defaulted", None)  # compared key by key below, since an amendment changes some of them
    values |= {
        f"secure.{key} (stated)": key in plan.secure.model_fields_set
        for key in plan.secure.adaptive_keys
        if f"secure.{key}" not in _SIZES
    }
    return values | {"cohort.sites": {*plan.cohort.sites}, "cohort.exclude": {*plan.cohort.exclude}}


def _flatten(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Flatten one level only, because deeper keys are the user's own and may contain dots."""
    for name, value in values.items():
        if isinstance(value, dict):
            yield from ((f"{name}.{key}", inner) for key, inner in value.items())
        else:
            yield name, value
