"""A run's plan for a round that some sites are left out of: what it asks for is asked of those that are left."""

from __future__ import annotations

from ....plan import Plan, Protection
from .session import MIN_HONEST, resolve_colluders


def replace_mode(plan: Plan, protection: Protection) -> Plan:
    """The plan with another protection, and no fallback."""
    secure = plan.secure.model_copy(update={"fallback": None})
    return plan.model_copy(update={"protection": protection, "secure": secure})


def make_fallback_plan(plan: Plan) -> Plan | None:
    """The plan for a round after a spent one with no more sites than it asks for; None where it names no fallback."""
    fallback = plan.secure.fallback
    if fallback is None or fallback == "none":
        return None
    return shrink_plan(replace_mode(plan, fallback), spoilers=0, resting=count_held_out(plan, plan.cohort.sites_needed))


def count_held_out(plan: Plan, num_sites: int) -> int:
    """How many of the sites in a sum over some of so many must be in no later sum of updates of the same model."""
    return resolve_colluders(plan, num_sites) + MIN_HONEST


def shrink_plan(plan: Plan, *, spoilers: int, resting: int) -> Plan:
    """The plan with its numbers of sites lowered.

    With sketches and shares at least every other site that has spoilt an attempt has lied (``contradictions``), so that
    so many fewer liars are expected among the others. Whether that is still a plan is for ``require_protectable``.

    Args:
        plan: the run's.
        spoilers: how many are left out since they have spoilt an attempt.
        resting: how many are left out for nothing that they have done.
    """
    cohort, out = plan.cohort, spoilers + resting
    fewer = {
        "minimum": max(1, cohort.minimum - out),
        "count": None if cohort.count is None else max(1, cohort.count - out),
        "quorum": None if cohort.quorum is None else max(1, cohort.quorum - out),
    }
    lowered = plan.model_copy(update={"cohort": cohort.model_copy(update=fewer)})
    if plan.protection not in ("sketch", "shares"):
        return lowered
    gone, expected, holders = -(-spoilers // 2), plan.aggregator.f, plan.secure.wrong_holders
    f = None if expected is None else max(0, expected - gone)
    lying = None if holders is None else max(0, holders - gone)
    return lowered.model_copy(
        update={
            "aggregator": plan.aggregator.model_copy(update={"f": f}),
            "secure": plan.secure.model_copy(update={"wrong_holders": lying}),
        }
    )
