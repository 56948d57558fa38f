"""Asynchronous and gossip variants of the heart plan, for ``foedus demo heart --coordinator``."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ...aggregators.registry import aggregator_for
from ...core.name_lookup import nearest
from ...errors import ConfigError, TooFewUpdates
from ...plan import AggregatorPlan, Buffer, Evaluation, Gossip, Plan
from ...planning.check.verdict import require_runnable
from ...privacy.committee.limits import MIN_SITES
from .protection import choose_protection


def switch_coordinator(plan: Plan, coordinator: str, num_sites: int) -> Plan:
    """Adapt the plan to a coordinator, keeping the amount of training per site about the same.

    Raises:
        ConfigError: The coordinator is unknown, or no round of the plan could finish among ``num_sites`` sites.
    """
    if coordinator not in COORDINATORS:
        raise ConfigError(f"there is no coordinator {coordinator!r}", hint=nearest(coordinator, COORDINATORS))
    changed = COORDINATORS[coordinator](plan, num_sites)
    require_runnable(changed, num_sites)
    return changed


def remove_masks(plan: Plan) -> Plan:
    """Return the plan without secure aggregation of updates or metrics."""
    evaluation = plan.evaluation.model_copy(update={"protection": "none", "metrics": ()})
    return plan.model_copy(update={"protection": "none", "evaluation": evaluation})


def _to_asynchronous(plan: Plan, num_sites: int) -> Plan:
    """Buffer updates from half the sites, or from more if the rule or secure aggregation needs them."""
    if plan.aggregator.reference:
        raise ConfigError(
            f"{plan.aggregator.name} waits for its reference site, which an asynchronous run cannot do",
            hint="choose another aggregator or coordinator",
        )
    fewest = max(1 if plan.protection == "none" else MIN_SITES, num_sites // 2)
    size = next((n for n in range(fewest, num_sites) if _is_enough_for_rule(plan, n)), num_sites)
    changes = {
        "coordinator": "asynchronous",
        "buffer": Buffer(size=size),
        "rounds": -(-plan.rounds * num_sites // size),
        "cohort": plan.cohort.model_copy(update={"quorum": size}),
    }
    return plan.model_copy(update=changes) if plan.protection == "none" else choose_protection(plan, **changes)


def _is_enough_for_rule(plan: Plan, num_updates: int) -> bool:
    try:
        aggregator_for(plan.aggregator).require(num_updates)
    except TooFewUpdates:
        return False
    return True


def _to_gossip(plan: Plan, _num_sites: int) -> Plan:
    """Use a ring topology. Gossip averages neighbours' models and supports no other rule here."""
    if plan.aggregator.name != "mean":
        raise ConfigError(
            "the gossip demo averages the neighbours' models, and cannot use a robust rule",
            hint="choose no aggregator, or another coordinator",
        )
    changes = {"coordinator": "gossip", "gossip": Gossip(topology="ring"), "aggregator": AggregatorPlan()}
    if plan.evaluation.privacy is not None:  # gossip has no private evaluation, and exact metrics must not leave
        changes["evaluation"] = Evaluation(every=0)
    return remove_masks(plan).model_copy(update=changes)


COORDINATORS: Mapping[str, Callable[[Plan, int], Plan]] = {
    "synchronous": lambda plan, _num_sites: plan,
    "asynchronous": _to_asynchronous,
    "gossip": _to_gossip,
}
