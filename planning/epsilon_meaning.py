"""Sentences on what a study's ε means and assumes, for the approval page and the model card."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import ROUND_CEILING, Context
from typing import Any

from ..core.parameters import STATISTICS
from ..privacy.accounting.interpretation import bound_replacement, bound_true_positive_rate

FITS_NOTHING = (
    "ε holds only if the task's code fits nothing to a site's table, such as a scaler, a vocabulary or class counts. "
    "foedus refuses the usual forms, but cannot rule out others."
)
FALSE_POSITIVE_RATE = 0.01
MAX_EXPLAINED_EPSILON = 100.0


def _runs_task_code(plan: Mapping[str, Any]) -> bool:
    """Return whether a plan, in JSON form, runs the user's code. A tabular plan runs only that of foedus."""
    return STATISTICS not in plan["training"].get("parameters", {})


def bound_detection(epsilon: float, delta: float, plan: Mapping[str, Any] | None) -> float:
    """Return the largest share of members that an attacker finds at ``FALSE_POSITIVE_RATE``."""
    if epsilon > MAX_EXPLAINED_EPSILON:
        return 1.0
    is_gaussian = plan is not None and _has_gaussian_noise(plan)
    return bound_true_positive_rate(epsilon, delta, FALSE_POSITIVE_RATE, is_gaussian=is_gaussian)


def explain_epsilon(epsilon: float | None, delta: float, plan: Mapping[str, Any] | None) -> list[str]:
    """Return the bounds on an attacker. ``plan`` is in JSON form, or None for a study that is not a single run."""
    if not epsilon or epsilon > MAX_EXPLAINED_EPSILON:
        return []
    is_gaussian = plan is not None and _has_gaussian_noise(plan)
    rate = bound_detection(epsilon, delta, plan)
    percentage = _round_up(100 * rate, 3)
    membership = (
        f"An attacker may test whether a record took part. From the results that this study's ε = {epsilon:.3g} "
        f"covers, it finds at most {percentage:g}% of the members at {FALSE_POSITIVE_RATE:.0%} false alarms."
    )
    if rate == 1:
        membership = (
            f"With this study's noise, foedus can state no limit at ε = {epsilon:.3g} on the share of members that an "
            f"attacker finds at {FALSE_POSITIVE_RATE:.0%} false alarms."
        )
    replaced, replaced_delta = bound_replacement(epsilon, delta, is_gaussian=is_gaussian)
    if replaced_delta == 1:
        return [membership]
    changed = (
        "For a record that is changed instead of left out, the guarantee is "
        f"ε = {_round_up(replaced, 3):g} at δ = {_round_up(replaced_delta, 2):g}."
    )
    return [membership, changed]


def explain_for_card(epsilon: float | None, delta: float, plan: Mapping[str, Any] | None) -> list[str]:
    """Return the paragraphs on the ε that a run has spent on its training records."""
    paragraphs = [" ".join(explain_epsilon(epsilon, delta, plan))]
    if plan is None or _runs_task_code(plan):
        paragraphs.append(FITS_NOTHING)
    return paragraphs


def _has_gaussian_noise(plan: Mapping[str, Any]) -> bool:
    """Noise that is added under secure aggregation is discrete, as in the statistics of a tabular plan."""
    if not _runs_task_code(plan):
        return False
    if (plan.get("privacy") or {}).get("noise") == "shared":
        return False
    return bool(plan.get("secure", {}).get("noise", "none") == "none")


def _round_up(value: float, digits: int) -> float:
    return float(Context(prec=digits, rounding=ROUND_CEILING).create_decimal(repr(value)))
