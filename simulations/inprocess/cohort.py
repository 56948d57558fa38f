"""Who takes part in a round where every site is always there."""

from __future__ import annotations

from collections.abc import Collection

from ...errors import ConfigError
from ...plan import Plan
from ...server.rounds.sampling import sample_uniform


def sample_cohort(plan: Plan, sites: Collection[str], round: int) -> tuple[str, ...]:
    """The sites that foedus' server would ask.

    Raises:
        ConfigError: there are fewer sites than a round needs.
    """
    drawn = sample_uniform(plan.cohort, sites, seed=plan.seed, round=round, always=plan.aggregator.reference)
    if drawn is None:
        raise ConfigError(f"a round needs {plan.cohort.sites_needed} sites, and there are {len(sites)}")
    return drawn.cohort
