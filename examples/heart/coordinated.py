"""The example's plan under another coordinator: `foedus demo heart --coordinator asynchronous`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ...aggregators.registry import aggregator_for
from ...core.name_lookup import nearest
from ...errors import ConfigError, TooFewUpdates
from ...plan import AggregatorPlan, Buffer, Evaluation, Gossip, Plan
from ...server.validation import validate_plan


def switch_coordinator(plan: Plan, coordinator: str, num_sites: int) -> Plan:
    """The plan, so that each site trains about as often as in its synchronous rounds.

    Raises:
        ConfigError: there is no such coordinator, or the plan's rule needs more sites under it.
    """
    if coordinator not in COORDINATORS:
        raise ConfigError(f"there is no coordinator {coordinator!r}", hint=nearest(coordinator, COORDINATORS))
    changed = COORDINATORS[coordinator](plan, num_sites)
    validate_plan(changed)
    return changed


def remove_masks(plan: Plan) -> Plan:
    """Return the plan without secure aggregation of updates or metrics."""
    evaluation = plan.evaluation.model_copy(update={"protection": "none", "metrics": ()})
    return plan.model_copy(update={"protection": "none", "evaluation": evaluation})


def _synchronous(plan: Plan, _num_sites: int) -> Plan:
    return plan


def _asynchronous(plan: Plan, num_sites: int) -> Plan:
    """A model of every half as many updates as there are sites, or of as many as the rule needs."""
    size = next((n for n in range(max(1, num_sites // 2), num_sites) if _covers(plan, n)), num_sites)
    changes = {
        "coordinator": "asynchronous",
        "buffer": Buffer(size=size),
        "rounds": -(-plan.rounds * num_sites // size),
        "cohort": plan.cohort.model_copy(update={"quorum": size}),
    }
    return remove_masks(plan).model_copy(update=changes)


def _covers(plan: Plan, num_updates: int) -> bool:
    try:
        aggregator_for(plan.aggregator).require(num_updates)
    except TooFewUpdates:
        return False
    return True


def _gossip(plan: Plan, _num_sites: int) -> Plan:
    """Each site has two neighbours. A mean is what they make of their models anyway; no other rule is to be had."""
    changes: dict[str, object] = {"coordinator": "gossip", "gossip": Gossip(topology="ring")}
    if plan.evaluation.privacy is not None:  # gossip has no private evaluation, and exact metrics must not leave
        changes["evaluation"] = Evaluation(every=0)
    if plan.aggregator.name == AggregatorPlan().name:
        changes["aggregator"] = AggregatorPlan()
    return remove_masks(plan).model_copy(update=changes)


COORDINATORS: Mapping[str, Callable[[Plan, int], Plan]] = {
    "synchronous": _synchronous,
    "asynchronous": _asynchronous,
    "gossip": _gossip,
}
