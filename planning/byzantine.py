"""The number of Byzantine sites that a plan tolerates, through its aggregation rule or through clipped gossip."""

from __future__ import annotations

from contextlib import suppress

from ..aggregators.registry import aggregator_for
from ..errors import ConfigError
from ..plan import ROBUST, Plan


def add_default_f(plan: Plan) -> Plan:
    """Set ``aggregator.f`` to 1 if the rule, which may be a plugin, cannot be built without it."""
    if plan.aggregator.f is not None or plan.aggregator.name == ROBUST:
        return plan
    for f in (None, 1):
        aggregator = plan.aggregator.model_copy(update={"f": f})
        with suppress(ConfigError):  # validation reports any other fault
            aggregator_for(aggregator)
            return plan.model_copy(update={"aggregator": aggregator})
    return plan


def count_byzantine(plan: Plan) -> int | None:
    """Return the number of Byzantine sites that the plan tolerates, or None for any minority."""
    if plan.gossip is not None and plan.gossip.mixing == "clipped":
        return plan.gossip.liars
    return aggregator_for(plan.aggregator).rule.f


def count_outvoting(plan: Plan) -> int:
    """Return the fewest reports among which the honest sites are a majority."""
    tolerated = count_byzantine(plan)
    if tolerated is None:
        return plan.fewest_updates
    return 2 * tolerated + 1
