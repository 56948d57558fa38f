"""Pure rules for sites that take part only in rounds of a certain size: when to wait, and when to go on without."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from ...plan import DEFAULT_MIN_SITES, Plan
from ...privacy.mechanisms.central_dp import sampling_probability
from ..studies.verdict import count_needed

NEVER = 2**31 - 1  # the size needed by a site whose refusal no number of sites ends


@dataclass(frozen=True, slots=True)
class CohortSize:
    """The size of the next attempt under the sites' limits.

    Attributes:
        minimum: The number of sites to wait for and to sample.
        left_out: The connected sites that the attempt neither asks nor counts.
        waiting: The connected sites for whose limits it waits.
    """

    minimum: int = 0
    left_out: frozenset[str] = frozenset()
    waiting: frozenset[str] = frozenset()


def count_largest_round(plan: Plan, num_sites: int) -> int:
    """Return the largest round that a plan guarantees to a site, if ``num_sites`` sites are available."""
    cohort = plan.cohort
    if sampling_probability(plan) < 1:  # sites are told the expected size of a Poisson sample, which is fixed
        return 0
    size = cohort.count or max(cohort.sites_needed, math.ceil(round(cohort.fraction * num_sites, 9)))
    if plan.buffer is not None:
        size = plan.buffer.size
    if plan.mode.uses_session and (cohort.quorum or plan.buffer is not None):  # a site judges a sum by its quorum
        size = min(size, plan.fewest_updates)
    return min(size, num_sites)


def select_compatible(plan: Plan, needs: Mapping[str, int], sites: Collection[str]) -> set[str]:
    """Return the largest subset of ``sites`` whose rounds are large enough for all of its members."""
    group = set(sites)
    while True:
        size = count_largest_round(plan, len(group))
        unmet = {site for site in group if needs.get(site, 0) > size}
        if not unmet:
            return group
        group -= unmet


def choose_size(
    plan: Plan, needs: Mapping[str, int], present: Collection[str], possible: Collection[str], reference: str | None
) -> CohortSize:
    """Decide whether an attempt opens with the present sites, without some of them, or only once more are back.

    A site that needs more than the run can reach changes nothing. It is asked and refuses, which reports its reason.

    Args:
        needs: The size of a round that each site is known to need.
        present: The sites that can be sampled now.
        possible: The sites that could be sampled if all were connected.
        reference: A site that the round needs.
    """
    hopeful = select_compatible(plan, needs, {*possible, *present}) & {*present}
    ready = select_compatible(plan, needs, hopeful)
    waiting = frozenset(hopeful - ready)
    if not waiting:
        return CohortSize(_find_largest(needs, ready))
    left_out = frozenset(present) - hopeful  # they would refuse, so they must not count towards the size
    if reference not in waiting and len(ready) >= _count_enough(plan):
        return CohortSize(_find_largest(needs, ready), left_out | waiting)
    return CohortSize(_find_largest(needs, hopeful), left_out, waiting)


def _count_enough(plan: Plan) -> int:
    """Return the number of sites with which a run goes on without those that need more."""
    if plan.cohort.quorum is not None:
        return count_needed(plan)
    # A plan that states no quorum was not written for the one or two sites that set no limit.
    return max(DEFAULT_MIN_SITES, count_needed(plan))


def _find_largest(needs: Mapping[str, int], sites: Collection[str]) -> int:
    return max((needs.get(site, 0) for site in sites), default=0)
