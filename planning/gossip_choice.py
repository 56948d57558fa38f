"""The topology and the mixing method of a gossip plan that leaves them to foedus."""

from __future__ import annotations

from collections.abc import Iterator

from ..core.conflict import Conflict, raise_conflicts
from ..plan import MIN_MASKED_SITES, ROBUST, AggregatorPlan, Gossip, Plan

GROUP_SIZE = 6  # a site then sends to at most ten others


def choose_gossip(plan: Plan, num_sites: int = 0) -> Plan:
    """Express ``aggregator.name = "robust"`` and ``protection = "auto"`` as settings of ``[gossip]``.

    Raises:
        ConfigError: The run would lack the robustness or the privacy that the plan asks for.
    """
    gossip, aggregator, cohort = plan.gossip, plan.aggregator, plan.cohort
    if gossip is None:
        return plan
    if gossip.topology != "leader" and aggregator == AggregatorPlan(name=ROBUST, f=aggregator.f or None):
        f = max(aggregator.f or 1, gossip.liars)
        raise_conflicts(_check_clipping(plan, gossip, f, num_sites))
        gossip = gossip.model_copy(update={"mixing": "clipped", "liars": f})
        aggregator = AggregatorPlan()
    elif plan.leaves_open("gossip") and num_sites >= 2 * GROUP_SIZE:
        gossip = Gossip(topology="groups", group_size=GROUP_SIZE)
    if plan.protection_is_auto and _can_mask(gossip):
        gossip = gossip.model_copy(update={"mixing": "masked"})
        if cohort.count is None:  # validation refuses a count
            cohort = cohort.model_copy(update={"minimum": max(cohort.minimum, MIN_MASKED_SITES)})
    elif plan.protection_is_auto and plan.example_privacy is None:
        text = f'protection = "auto" cannot hide the models of this gossip run: {describe_readers(gossip)}'
        hint = 'set privacy.target_epsilon = 8 for DP-SGD, remove coordinator and [gossip], or set protection = "none"'
        raise_conflicts([Conflict("gossip/not-hidden", text, hint)])
    return plan.model_copy(update={"gossip": gossip, "aggregator": aggregator, "cohort": cohort})


def describe_readers(gossip: Gossip) -> str:
    """Return a clause that says who reads a site's model."""
    if gossip.mixing == "masked":
        return f"neighbours read only the mean of at least {MIN_MASKED_SITES} models"
    if gossip.topology == "leader":
        return "the site that leads a round reads every site's model"
    if gossip.unites:
        return "a site's neighbours and the leader of the final merge read its model"
    return "a site's neighbours read its model"


def _can_mask(gossip: Gossip) -> bool:
    if gossip.mixing not in ("average", "masked"):
        return False
    return gossip.topology in ("full", "groups") and gossip.group_size >= MIN_MASKED_SITES


def _check_clipping(plan: Plan, gossip: Gossip, f: int, num_sites: int) -> Iterator[Conflict]:
    """Yield the first reason why clipped mixing may not give each site an honest majority of neighbours."""
    needed = 2 * f + 2
    start = 'under gossip, aggregator "robust" needs'
    if gossip.topology != "full" or gossip.mixing not in ("average", "clipped"):
        hint = 'remove [gossip], so that submission selects "full" and "clipped"'
        yield Conflict("robust/gossip", f"{start} clipped mixing among all sites", hint)
    elif num_sites and max(num_sites, plan.cohort.minimum) < needed:
        text = f"{start} {needed} sites, so that most of a site's neighbours are honest, but the plan has {num_sites}"
        yield Conflict("robust/gossip-sites", text, f"use {needed} sites, or remove coordinator and [gossip]")
