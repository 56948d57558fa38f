"""The resolver's verdict on a plan for simulated sites. Every engine starts from it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from ..client_sdk.task import Task
from ..core.site_names import require_known_sites
from ..errors import ConfigError
from ..models.modelfile import Model
from ..plan import Plan
from ..planning.check.verdict import resolve_or_suggest
from ..planning.ported_training import build_notices, describe_ported, list_changes
from ..planning.resolver import RunSpec

T = TypeVar("T")


def select_sites(plan: Plan, sites: Mapping[str, T]) -> dict[str, T]:
    """Return the sites that ``cohort.sites`` and ``cohort.exclude`` admit.

    Raises:
        ConfigError: The plan names an unknown site, or admits none.
    """
    reference = plan.aggregator.reference
    named = {
        "cohort.sites": plan.cohort.sites,
        "cohort.exclude": plan.cohort.exclude,
        "aggregator.reference": (reference,) if reference else (),
    }
    for key, names in named.items():
        require_known_sites(key, names, sites, hint=f"the first simulated site is {next(iter(sites), None)!r}")
    admitted = {name: site for name, site in sites.items() if plan.cohort.admits(name)}
    if not admitted:
        cause = "cohort.exclude leaves" if sites else "there are"
        raise ConfigError(f"{cause} no sites to simulate, expected 1 or more")
    return admitted


def resolve_for_tasks(plan: Plan, tasks: Mapping[str, Task], initial: Model | None = None) -> RunSpec:
    """Resolve a plan as a server does whose sites have these tasks. The plan gets the name of their task.

    Args:
        plan: The plan as its author wrote it.
        tasks: The task of every site, including those that the plan leaves out.
        initial: The initial model, if known.

    Raises:
        ConfigError: Submission would refuse the plan, or it does not train.
    """
    if not plan.trains:
        raise ConfigError(
            "a simulation needs 1 or more rounds, but rounds is 0",
            hint="to evaluate a model, use 'foedus run evaluate' in a federation, or call the task's evaluate method",
        )
    if plan.trial:
        raise ConfigError("a trial run needs real sites", hint="remove trial from the plan, and submit it with --trial")
    admitted = select_sites(plan, tasks)
    names = [task.name for task in admitted.values()]
    if plan.task not in names:
        plan = plan.model_copy(update={"task": names[0]})
    spec = resolve_or_suggest(plan, len(admitted), initial.layout if initial else None)
    changes = list_changes(spec.plan, describe_ported(next(iter(admitted.values()))))
    return replace(spec, recorded_notices=(*spec.recorded_notices, *build_notices(changes)))


def adapt_plan(plan: Plan, tasks: Mapping[str, Task]) -> Plan:
    """Return the plan of ``resolve_for_tasks``."""
    return resolve_for_tasks(plan, tasks).plan
