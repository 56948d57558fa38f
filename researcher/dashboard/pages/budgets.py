"""The privacy loss of a run, set against the targets in its plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ....core.parameters import TOTAL_EPSILON


@dataclass(frozen=True, slots=True)
class Spending:
    """The ε of one set of records.

    Attributes:
        epsilon: None if exact results left the site, so that no guarantee holds.
        budget: None if the plan sets no target for these records.
    """

    epsilon: float | None
    budget: float | None


@dataclass(frozen=True, slots=True)
class SiteSpending:
    """A site's record-level privacy loss. All values are None if its ledger's report is missing or out of date."""

    site: str
    training: Spending | None = None
    held_out: Spending | None = None  # also None if nothing was evaluated
    delta: float | None = None
    unit: str | None = None


def list_spending(plan: Mapping[str, Any], guarantees: Mapping[str, Mapping[str, Any] | None]) -> list[SiteSpending]:
    """Return each site's spending, from the plan and ``privacy_by_site`` of ``run show --json``."""
    dp_sgd = plan["privacy"] if plan["privacy"] and plan["privacy"]["unit"] == "example" else None
    evaluation = plan["evaluation"].get("privacy")
    training, held_out = (settings and settings["target_epsilon"] for settings in (dp_sgd, evaluation))
    both = training + held_out if training and held_out else None
    if isinstance(total := plan["training"].get("parameters", {}).get(TOTAL_EPSILON), float) and total > 0:
        training = held_out = both = total
    rows = []
    for site, one in guarantees.items():
        if one is None:
            rows.append(SiteSpending(site))
            continue
        evaluated = one["held_out_epsilon"] != 0
        # If a record may be in both sets, training and evaluation both count against it.
        budgets = (both, both) if evaluated and not one["disjoint"] else (training, held_out)
        tested = Spending(one["held_out_epsilon"], budgets[1]) if evaluated else None
        rows.append(
            SiteSpending(
                site, Spending(one["training_epsilon"], budgets[0]), tested, one["delta"], one.get("unit", "example")
            )
        )
    return rows


def find_largest(rows: list[SiteSpending]) -> Spending | None:
    """Return the weakest guarantee for a training or held-out record, or None if no site has reported."""
    reported = [one for row in rows for one in (row.training, row.held_out) if one is not None]
    return max(reported, key=lambda one: float("inf") if one.epsilon is None else one.epsilon, default=None)
