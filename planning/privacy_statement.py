"""The privacy statement of a plan, before anything has been spent.

Plans are read as JSON, so that a stored plan is described even if it can no longer run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SEVERAL_SITES = "a person with records at several sites can have more than the sum of the sites' ε"


def describe_planned_privacy(plan: Mapping[str, Any]) -> str:
    """Return the statement of a run that has not started, or "" if it uses no differential privacy."""
    return ". ".join(filter(None, (describe_planned_site_level(plan), describe_targets(plan, plan["rounds"]))))


def describe_planned_site_level(plan: Mapping[str, Any]) -> str:
    """Describe the planned central or distributed DP."""
    privacy, secure = plan["privacy"], plan.get("secure", {})
    if privacy is not None and privacy["unit"] == "site":
        if privacy["target_epsilon"] is None:
            level = f"noise_multiplier {privacy['noise_multiplier']:g} at clip_norm {privacy['clip_norm']:g}"
        else:
            level = f"at most ε = {privacy['target_epsilon']:g} at δ = {privacy['delta']:g}"
        return f"central (site-level) DP with {level}; no privacy budget has been spent yet"
    # A stored plan may have the protection "groups".
    if secure.get("noise", "none") != "none" and plan["protection"] in ("masks", "groups"):
        level = f"noise_multiplier {secure['noise_multiplier']:g} at clip_norm {secure['clip_norm']:g}"
        return f"distributed (site-level) DP with {level}; no privacy budget has been spent yet"
    return ""


def describe_targets(plan: Mapping[str, Any], calibrated_rounds: int) -> str:
    """Describe the planned DP until a site reports its privacy ledger."""
    training = plan["privacy"] if plan["privacy"] and plan["privacy"]["unit"] == "example" else None
    evaluates, held_out = plan["evaluation"]["every"], plan["evaluation"].get("privacy")
    targets = []
    if training and training["target_epsilon"] is None:
        noise = f"noise_multiplier {training['noise_multiplier']:g} at clip_norm {training['clip_norm']:g}"
        targets.append(f"DP-SGD with {noise} in every round")
    elif training:
        target = f"ε = {training['target_epsilon']:g} at δ = {training['delta']:g}"
        covered = f"all {plan['rounds']} rounds together"
        if plan["rounds"] > calibrated_rounds:
            covered = f"the first {calibrated_rounds} rounds, and more for all {plan['rounds']}"
        targets.append(f"DP-SGD with {target} for {covered}")
    if training and training.get("noise") == "shared":
        trust = "which relies on secure aggregation and on its bound on colluding sites"
        targets[-1] += f" (with shared noise, {trust}; {SEVERAL_SITES})"
    if evaluates and held_out:
        targets.append("private evaluation")
    elif evaluates and training:
        targets.append(
            "evaluation with noise, except at a site that turns it off and so leaves those records unprotected"
        )
    if not targets:
        return ""
    unit = "person at sites whose task names one, and otherwise the example"
    unreported = "no site has reported its ledger ('foedus ledger show' at the site)"
    return f"planned: {', and '.join(targets)}; the unit is the {unit}; {unreported}"
