"""Cohort sampling and training jobs for simulations in which every site is always available."""

from __future__ import annotations

from collections.abc import Collection

from ...client_sdk.task import TrainingJob, job_seed
from ...errors import ConfigError
from ...plan import Plan
from ...planning.sampling import sample_uniform


def sample_cohort(plan: Plan, sites: Collection[str], round: int) -> tuple[str, ...]:
    """Return the cohort that the server would sample, or raise ``ConfigError`` if there are too few sites."""
    selection = sample_uniform(plan.cohort, sites, seed=plan.seed, round=round, always=plan.aggregator.reference)
    if selection is None:
        raise ConfigError(f"a round needs {plan.cohort.sites_needed} sites, and there are {len(sites)}")
    return selection.cohort


def make_job(plan: Plan, round: int, site: str) -> TrainingJob:
    """Return a site's training job, without site state."""
    return TrainingJob(
        run=plan.name,
        round=round,
        site=site,
        training=plan.training,
        seed=job_seed(plan.seed, round, site),
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        algorithm=plan.algorithm,
    )
