"""The result that ``--json-file`` writes for the demos on the heart data."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from ...plan import Plan
from .baseline import Baselines
from .data import HOSPITALS
from .federation import ATTACKER, Outcome


def summarise_result(
    plan: Plan, attack: str | None, outcome: Outcome, baselines: Baselines, seconds: float
) -> dict[str, Any]:
    """Return a run's settings, its test metrics and those of the baselines as JSON values."""
    federated, pooled, local = outcome.quality, baselines.pooled, baselines.local
    return {
        "rounds": outcome.run["round"],
        "accuracy": federated.accuracy,
        "auc": federated.auc,
        "centralised_accuracy": pooled.accuracy,
        "centralised_auc": pooled.auc,
        "local_accuracy": {hospital: scores.accuracy for hospital, scores in local.items()},
        "per_site": {
            hospital: {
                "accuracy": federated.hospital_accuracy[hospital],
                "auc": _nan_to_none(federated.hospital_auc[hospital]),
                "centralised_accuracy": pooled.hospital_accuracy[hospital],
                "own_model_accuracy": local[hospital].hospital_accuracy[hospital],
            }
            for hospital in HOSPITALS
        },
        "model_sha256": outcome.sha256,
        "seconds": round(seconds, 2),
        "coordinator": plan.coordinator,
        "updates": outcome.accepted,
        "protection": plan.protection,
        "aggregator": plan.aggregator.name,
        "pre": plan.aggregator.pre,
        "attack": attack,
        "attacker": ATTACKER if attack else None,
        "left_out": outcome.excluded,
        "evaluation": outcome.run["rounds"][-1]["evaluation_metrics"],
        "privacy": _summarise_privacy(plan, outcome, baselines),
    }


def _summarise_privacy(plan: Plan, outcome: Outcome, baselines: Baselines) -> Mapping[str, Any] | None:
    privacy, without = plan.example_privacy, baselines.without_privacy
    if privacy is None or without is None:
        return None
    return {
        "epsilon": privacy.target_epsilon,
        "delta": privacy.delta,
        "clip_norm": None if privacy.tunes("clip_norm") else privacy.clip_norm,
        "accuracy_without": without.accuracy,
        "auc_without": without.auc,
        "spent": outcome.spent,
    }


def _nan_to_none(value: float) -> float | None:
    return None if math.isnan(value) else value
