"""Cohort sampling."""

from __future__ import annotations

import math
import random
from collections.abc import Collection
from dataclasses import dataclass
from fractions import Fraction

from ..plan import Cohort, Plan
from ..privacy.committee.limits import resolve_quorum


@dataclass(frozen=True, slots=True)
class SampledCohort:
    """A sampled cohort. ``target`` updates close the round immediately, and ``quorum`` is the minimum."""

    cohort: tuple[str, ...]
    target: int
    quorum: int


def sample_uniform(
    cohort: Cohort,
    available: Collection[str],
    *,
    seed: int,
    round: int,
    attempt: int = 1,
    always: str | None = None,
    most: int | None = None,
) -> SampledCohort | None:
    """Sample a cohort uniformly without replacement, or return None if too few sites are available.

    The site ``always`` must be available and is always included. The sample depends only on the seed, round, attempt
    and set of available sites, so reruns choose the same cohorts. ``most`` caps the cohort's size.
    """
    if len(available) < cohort.sites_needed or not available or (always is not None and always not in available):
        return None
    size = cohort.count or max(cohort.sites_needed, math.ceil(_to_fraction(cohort.fraction) * len(available)))
    asked = min(len(available), math.ceil(size * (1 + _to_fraction(cohort.over_selection))))
    if most is not None:
        size, asked = min(size, most), min(asked, most)
    rng = random.Random(f"foedus/cohort/{seed}/{round}/{attempt}")
    chosen = rng.sample(sorted(available), asked)
    if always is not None and always not in chosen:
        chosen[0] = always
    return SampledCohort(tuple(sorted(chosen)), size, cohort.quorum or size)


def sample_poisson(available: Collection[str], probability: float, chance: random.Random) -> SampledCohort:
    """Sample each site independently with the given probability. The cohort may be empty.

    The round waits for all sampled sites but has no quorum, because retries would leak the sample size. ``chance`` must
    be an unpredictable generator.
    """
    chosen = tuple(site for site in sorted(available) if chance.random() < probability)
    return SampledCohort(chosen, len(chosen), 0)


def _to_fraction(number: float) -> Fraction:
    # Use the decimal from the plan: 0.07 * 100 exceeds 7 in floating point and would round up to 8 sites.
    return Fraction(str(number))


def count_sites_to_answer(plan: Plan) -> int:
    """Return the fewest sites that must do a round's work. The others that it needs may refuse."""
    if plan.protection == "committee" and plan.coordinator == "synchronous":
        return min(plan.fewest_updates, resolve_quorum(plan, plan.cohort.sites_needed))
    return plan.fewest_updates
