"""``foedus.simulate``: a federation in this process, by the server's own rules, optimizers and cohorts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ..client_sdk.task import Task
from ..core import configuration
from ..errors import ConfigError, RoundFailed
from ..plan import AggregatorPlan, Cohort, LocalTraining, Plan
from ..server.storage.records import RunState
from ..server.validation import validate_plan
from .history import History, Round
from .inprocess.loop import can_run_untimed, run_untimed
from .notices import attach_notices
from .partitions import iid
from .partitions.partitioners import Indices, name_sites
from .virtual.fleet import INSTANT_FLEET, Fleet
from .virtual.timed_run import TimedRun, count_bytes

ONE_EPOCH = LocalTraining(epochs=1)


def simulate(
    task: Task | Mapping[str, Task],
    *,
    sites: int | Sequence[Indices] | Mapping[str, Indices] | None = None,
    rounds: int = 10,
    aggregator: str | AggregatorPlan = "mean",
    training: LocalTraining | Mapping[str, Any] = ONE_EPOCH,
    seed: int = 0,
    fleet: Fleet | None = None,
    vectorised: bool = False,
    **plan: Any,
) -> History:
    """Train a task by many sites in this process.

    ::

        history = foedus.simulate(task, sites=10, rounds=20, aggregator="median")
        history.frame().plot(x="round", y="accuracy")

    Args:
        task: a ``TorchTask`` on all examples, which ``sites`` shares out; or the task of each site by its name.
        sites: how many there are, with as many examples each, drawn at random; or the indices of each site's examples,
            by its name or not, such as ``foedus.simulations.partitions.dirichlet(labels, 10, rng, alpha=0.1)``.
        rounds: how many.
        aggregator: the name of a rule, or a rule with its parameters.
        training: what each site does in a round.
        seed: of everything random, but noise that must be private.
        fleet: how fast the sites' machines and lines are, and how often they fail, under a virtual clock; None: nothing
            takes time.
        vectorised: whether sites with small torch models are trained together, which is several times faster and gives
            models that differ by rounding; where that cannot be, as under a virtual clock, each is trained alone.
        plan: further keys of a plan, such as ``cohort={"count": 5}`` or ``server_optimizer={"name": "fedadam"}``.

    Raises:
        ConfigError: the plan is not valid or cannot be simulated, or the examples cannot be shared.
    """
    tasks = task if isinstance(task, Mapping) else _shared(task, sites, seed)
    if isinstance(task, Mapping) and sites is not None:
        raise ConfigError("each site has its task already: leave sites out")
    if not tasks:
        raise ConfigError("there are no sites to simulate, expected 1 or more")
    wanted = {
        "name": "simulated",
        "task": next(iter(tasks.values())).name,
        "rounds": rounds,
        "aggregator": {"name": aggregator} if isinstance(aggregator, str) else aggregator,
        "training": training,
        "seed": seed,
        **plan,
    }
    return run(configuration.validate(Plan, wanted, "the simulation"), tasks, fleet, vectorised=vectorised)


def run(plan: Plan, tasks: Mapping[str, Task], fleet: Fleet | None = None, *, vectorised: bool = False) -> History:
    """Do a run of a plan by these sites, until its last round or its target.

    Args:
        plan: the run's.
        tasks: by the name of the site that has it.
        fleet: what machines the sites have, under a virtual clock; None: nothing takes time, and nobody fails.
        vectorised: as in ``simulate``.

    Raises:
        ConfigError: the plan cannot be run, or not here.
        RoundFailed: the run failed.
    """
    plan = adapt_plan(plan, tasks)
    if fleet is None and can_run_untimed(plan):
        return attach_notices(plan, run_untimed(plan, tasks, vectorised=vectorised))
    from .virtual.federation import run_in_time  # the whole server, which takes longer to import than small runs do

    return attach_notices(plan, _told(run_in_time(plan, tasks, fleet or INSTANT_FLEET, seed=plan.seed)))


def _told(done: TimedRun) -> History:
    if done.run.state is not RunState.FINISHED:
        raise RoundFailed(f"the simulated run is {done.run.state}: {done.run.reason}")
    rounds = (
        Round(
            number=round.number,
            seconds=(round.finished or round.started) - done.run.created,
            num_bytes=count_bytes(done.stints, until=round.finished or round.started),
            metrics=round.evaluation_metrics,
        )
        for round in done.rounds
    )
    return History(rounds=tuple(rounds), model=done.model)


def adapt_plan(plan: Plan, tasks: Mapping[str, Task]) -> Plan:
    """The plan for these sites: if it says nothing of its cohort, all of them take part in each round.

    Raises:
        ConfigError: the rule is not for so few, or does not go with the rest of the plan.
    """
    changes: dict[str, Any] = {"task": next(iter(tasks.values())).name}
    if "cohort" not in plan.model_fields_set:
        changes["cohort"] = Cohort(minimum=len(tasks))
    plan = plan.model_copy(update=changes)
    validate_plan(plan)
    return plan


def _shared(task: Any, sites: int | Sequence[Indices] | Mapping[str, Indices] | None, seed: int) -> Mapping[str, Task]:
    if sites is None or not hasattr(task, "train_data"):
        raise ConfigError(
            f"task {task.name!r} is one site's",
            hint="give the task of every site by its name, or a TorchTask and how many sites share its examples",
        )
    from .parts import count_examples, split_task

    if isinstance(sites, int):
        sites = iid(count_examples(task), sites, np.random.default_rng(seed))
    return split_task(task, sites if isinstance(sites, Mapping) else name_sites(sites))
