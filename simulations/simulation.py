"""``foedus.simulate``: in-process simulation with the server's aggregation, optimizer and sampling code."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import wraps
from typing import Any, ParamSpec

import numpy as np

from ..algorithms.personalised import add_global_metrics, personalise_all
from ..algorithms.validation import fit_algorithm, validate_algorithm_model
from ..client_sdk.frozen import with_own_base
from ..client_sdk.interchange.importing import import_model
from ..client_sdk.task import Task
from ..core import configuration
from ..core.parameters import use_parameters
from ..errors import ConfigError, RoundFailed
from ..modelfile import Model
from ..plan import AggregatorPlan, Cohort, LocalTraining, Plan, SecureAggregation, SplitLearning
from ..planning.validation import validate_plan
from ..server.api.inputs import PlanSource, load_plan
from ..server.storage.records import Notice, RunState
from .history import History, Round
from .inprocess.executors import SynchronousExecutor
from .inprocess.gossip import GossipExecutor
from .inprocess.loop import run_rounds
from .notices import attach_notices
from .partitions import iid
from .partitions.partitioners import Indices, name_sites
from .virtual.fleet import INSTANT_FLEET, Fleet
from .virtual.timed_run import TimedRun, count_bytes

ONE_EPOCH = LocalTraining(epochs=1)
_FROM_PLAN = object()

P = ParamSpec("P")


def _prefer_plan(function: Callable[P, History]) -> Callable[P, History]:
    """Keep the defaults of ``simulate``'s arguments from overriding the keys of a given plan."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> History:
        if (args[1] if len(args) > 1 else kwargs.get("plan")) is not None:
            for key in ("rounds", "aggregator", "training", "seed"):
                kwargs.setdefault(key, _FROM_PLAN)
        return function(*args, **kwargs)

    return call


@_prefer_plan
def simulate(
    task: Task | Mapping[str, Task],
    plan: PlanSource | None = None,
    *,
    sites: int | Sequence[Indices] | Mapping[str, Indices] | None = None,
    rounds: int = 10,
    aggregator: str | AggregatorPlan = "mean",
    training: LocalTraining | Mapping[str, Any] = ONE_EPOCH,
    seed: int = 0,
    fleet: Fleet | None = None,
    vectorised: bool = False,
    model: Model | str | os.PathLike[str] | None = None,
    **keys: Any,
) -> History:
    """Simulate federated training in this process.

    ::

        history = foedus.simulate(task, sites=10, rounds=20, aggregator="median")
        history.frame().plot(x="round", y="accuracy")
        history = foedus.simulate(task, "plan.toml", sites=10)

    A synchronous plan with secure aggregation by "masks" or "committee" runs the same rule on plain updates.

    Args:
        task: A ``TorchTask`` whose examples are split according to ``sites``, or a mapping from site names to tasks.
        plan: A ``Plan``, a dictionary of its keys or a TOML file, as for ``Client.submit``. Arguments that are passed,
            such as ``rounds``, replace its top-level keys.
        sites: The number of sites for an equal IID split, or each site's example indices as a list or by name, such as
            ``foedus.simulations.partitions.dirichlet(labels, 10, rng, alpha=0.1)``.
        rounds: The number of rounds.
        aggregator: The name of an aggregation rule, or a rule with its parameters.
        training: The local training settings, such as ``{"epochs": 1, "parameters": {"gamma": 2.0}}``.
        seed: The seed for all randomness except that of differential privacy.
        fleet: The sites' compute speeds, network links and failure rates, simulated on a virtual clock. By default
            neither time nor failures are simulated.
        vectorised: Train small torch models together with vmap. This is several times faster and changes results only
            by rounding. Where unsupported, as on a virtual clock, sites are trained one by one.
        model: The initial model, or a checkpoint for ``foedus.import_model``. By default it is the plan's ``model``,
            or else the task builds one.
        keys: Other plan keys, such as ``cohort={"count": 5}`` or ``server_optimizer={"name": "fedadam"}``.

    Raises:
        ConfigError: The plan is invalid or cannot be simulated, or the examples cannot be partitioned.
        LayoutMismatch: ``model`` does not match the task.
    """
    _require_sites(task, sites)
    name = (next(iter(task.values())) if isinstance(task, Mapping) else task).name
    aggregation = {"name": aggregator} if isinstance(aggregator, str) else aggregator
    values = {"rounds": rounds, "aggregator": aggregation, "training": training, "seed": seed, **keys}
    if plan is None:
        validated = configuration.validate(Plan, {"name": "simulated", "task": name, **values}, "the simulation")
    else:
        validated, named = load_plan(plan, name, {key: one for key, one in values.items() if one is not _FROM_PLAN})
        model = model or named
    validated = fit_algorithm(validated)  # before the protection is dropped, on which options may depend
    with use_parameters(validated.training.parameters):  # they may select the data
        tasks = assign_tasks(task, sites, validated.seed)
    first = next(iter(tasks.values()))
    initial = model if isinstance(model, Model) else import_model(model, first, seed=validated.seed) if model else None
    return run_or_emulate(validated, tasks, fleet, vectorised=vectorised, initial=initial)


def run_or_emulate(
    plan: Plan,
    tasks: Mapping[str, Task],
    fleet: Fleet | None = None,
    *,
    vectorised: bool = False,
    initial: Model | None = None,
) -> History:
    """Call ``run``, with plain updates in place of secure aggregation if that changes the result only by rounding."""
    if not _matches_plain_rule(plan):
        return run(plan, tasks, fleet, vectorised=vectorised, initial=initial)
    from ..planning.check.verdict import require_runnable

    try:
        fitted = require_runnable(plan, len(tasks)).plan
    except ConfigError as error:
        message = f"a server would not run this plan with protection {plan.protection!r}: {error}"
        raise ConfigError(message, hint=error.hint) from None
    plain = plan.model_copy(update={"protection": "none", "secure": SecureAggregation()})
    history = run(plain, tasks, fleet, vectorised=vectorised, initial=initial)
    if fleet is None:  # a fleet's links have carried the plain updates
        history = _count_secure_uploads(history, fitted, len(tasks))
    text = f'protection = "{plan.protection}" was simulated as the same rule on plain, unquantised updates'
    return replace(history, notices=(*history.notices, Notice("secagg_not_simulated", text, "info")))


def _count_secure_uploads(history: History, plan: Plan, num_sites: int) -> History:
    """Return the history with each plain upload counted at the size that it has under the plan's protection."""
    from ..planning.check.traffic import estimate_round_traffic
    from ..planning.outline import outline_round

    outline = outline_round(plan, num_sites, history.model.layout)
    unprotected = replace(outline, plan=plan.model_copy(update={"protection": "none"}), session=None)
    secure, plain = (estimate_round_traffic(each).site_sends for each in (outline, unprotected))

    def recount(round: Round) -> Round:
        upload_bytes = round.upload_bytes * secure // plain
        return replace(round, num_bytes=upload_bytes + round.download_bytes, upload_bytes=upload_bytes)

    return replace(history, rounds=tuple(map(recount, history.rounds)))


def _matches_plain_rule(plan: Plan) -> bool:
    """Return whether the plan uses secure aggregation that changes the rule's result only by rounding."""
    secure = plan.secure
    alters_updates = secure.noise != "none" or secure.explicit_clip_norm or secure.scale or not secure.exact_weights
    is_exact = plan.protection in ("masks", "committee") and not alters_updates and plan.site_privacy is None
    return is_exact and plan.coordinator == "synchronous"


def assign_tasks(
    task: Task | Mapping[str, Task], sites: int | Sequence[Indices] | Mapping[str, Indices] | None, seed: int
) -> Mapping[str, Task]:
    """Return each site's task by name, for the arguments ``task`` and ``sites`` of ``simulate``."""
    _require_sites(task, sites)
    tasks = task if isinstance(task, Mapping) else _partition_task(task, sites, seed)
    _require_sites(tasks, None)
    return tasks


def _require_sites(task: Task | Mapping[str, Task], sites: object) -> None:
    if isinstance(task, Mapping) and sites is not None:
        raise ConfigError("task is already a mapping of per-site tasks: omit the sites argument")
    if isinstance(task, Mapping) and not task:
        raise ConfigError("there are no sites to simulate, expected 1 or more")


def run(
    plan: Plan,
    tasks: Mapping[str, Task],
    fleet: Fleet | None = None,
    *,
    vectorised: bool = False,
    initial: Model | None = None,
) -> History:
    """Simulate a plan until its last round or its evaluation target.

    ``tasks`` maps site names to tasks. The run starts from ``initial``, or else from the first task's initial model.
    See ``simulate`` for ``fleet`` and ``vectorised``.

    Raises:
        ConfigError: The plan is invalid or cannot be simulated.
        RoundFailed: The run failed.
    """
    plan = adapt_plan(plan, tasks)
    if plan.split is not None:
        return _run_split(plan, plan.split, tasks, fleet, initial)
    if initial is not None:
        first = next(iter(tasks.values()))
        initial.layout.require(first.layout(), f"task {plan.task!r}")
        if initial.base is not None:  # a simulation's sites share one verified copy
            initial = replace(initial, frozen=dict(with_own_base(initial, first).frozen))
    if fleet is None and can_run_untimed(plan):
        history = run_untimed(plan, tasks, vectorised=vectorised, initial=initial)
    else:
        from .virtual.federation import run_in_time  # lazy: importing the server outlasts a small run

        history = _to_history(run_in_time(plan, tasks, fleet or INSTANT_FLEET, seed=plan.seed, initial=initial))
    if history.personal_models and any(getattr(task, "shares_test_set", False) for task in tasks.values()):
        text = (
            "All sites evaluate on one test set, which understates a personal model if the site's data is non-IID. "
            "Give each site its own held-out data: simulate({name: task, …})."
        )
        history = replace(history, notices=(*history.notices, Notice("personal_shared_test_set", text)))
    return attach_notices(plan, history)


def _run_split(
    plan: Plan, settings: SplitLearning, tasks: Mapping[str, Task], fleet: Fleet | None, initial: Model | None
) -> History:
    """Give each task its own split worker. The rest of the run is then an ordinary one, except for its traffic."""
    if fleet is not None:
        raise ConfigError(
            "a fleet does not model the messages that split learning sends in every step, so its times would be wrong",
            hint="omit fleet",
        )
    from ..client_sdk.split_learning.in_process import InProcessSplitTask, Traffic
    from ..client_sdk.split_learning.parts import require_splittable

    traffic = Traffic()
    split = {
        site: InProcessSplitTask(require_splittable(one), settings, traffic=traffic) for site, one in tasks.items()
    }
    history = run(plan.model_copy(update={"split": None}), split, initial=initial)

    def count(round: Round) -> Round:
        up, down = (traffic.total(round.number, sent=sent) for sent in (True, False))
        return replace(round, num_bytes=up + down, upload_bytes=up)

    return replace(history, rounds=tuple(map(count, history.rounds)))


def can_run_untimed(plan: Plan) -> bool:
    """Return whether the plan can be simulated without the server's clock and database, or storage at the sites."""
    if plan.aggregator.buffers == "local":
        return False
    has_leader = plan.gossip is not None and plan.gossip.topology == "leader"
    return not (plan.coordinator == "asynchronous" or plan.protection != "none" or plan.site_privacy or has_leader)


def run_untimed(
    plan: Plan, tasks: Mapping[str, Task], *, vectorised: bool = False, initial: Model | None = None
) -> History:
    """Run the in-process loop, which gives the same models as the virtual clock, several times faster."""
    initial = initial or next(iter(tasks.values())).initial(plan.seed)
    validate_algorithm_model(plan, initial.layout)
    executor = (GossipExecutor if plan.gossip else SynchronousExecutor)(plan, tasks, initial, vectorised=vectorised)
    rounds = run_rounds(executor, plan.rounds, plan.evaluation, executor.has_reached_target)

    def complete(round: Round) -> Round:
        (up, down), site_metrics = executor.traffic.get(round.number, (0, 0)), executor.site_metrics
        return replace(round, num_bytes=up + down, upload_bytes=up, site_metrics=site_metrics.get(round.number, {}))

    return History(
        rounds=tuple(map(complete, rounds)),
        model=executor.model,
        notices=tuple(executor.notices.values()),
        personal_models=personalise_all(plan, executor.model, executor.states),
    )


def _to_history(result: TimedRun) -> History:
    if result.run.state is not RunState.FINISHED:
        raise RoundFailed(f"the simulated run is {result.run.state}: {result.run.reason}")
    uploads = [activity for activity in result.stints if activity.doing == "upload"]
    rounds = (
        Round(
            number=round.number,
            seconds=(round.finished or round.started) - result.run.created,
            num_bytes=count_bytes(result.stints, until=round.finished or round.started),
            upload_bytes=count_bytes(uploads, until=round.finished or round.started),
            metrics=round.evaluation_metrics,
            site_metrics=result.site_metrics.get(round.number, {}),
        )
        for round in result.rounds
    )
    return History(
        rounds=tuple(rounds), model=result.model, notices=result.notices, personal_models=result.personal_models
    )


def adapt_plan(plan: Plan, tasks: Mapping[str, Task]) -> Plan:
    """Adapt the plan to these tasks and validate it. Without a ``cohort`` table, all sites train in every round."""
    changes: dict[str, Any] = {"task": next(iter(tasks.values())).name}
    if "cohort" not in plan.model_fields_set:
        changes["cohort"] = Cohort(minimum=len(tasks))
    plan = plan.model_copy(update=changes)
    validate_plan(plan := fit_algorithm(plan))
    return add_global_metrics(plan)


def _partition_task(
    task: Any, sites: int | Sequence[Indices] | Mapping[str, Indices] | None, seed: int
) -> Mapping[str, Task]:
    if sites is None or not hasattr(task, "train_data"):
        raise ConfigError(
            f"task {task.name!r} cannot be split among sites",
            hint="pass a TorchTask together with sites=N, or a mapping from site names to tasks",
        )
    from .task_split import count_examples, split_task

    if isinstance(sites, int):
        sites = iid(count_examples(task), sites, np.random.default_rng(seed))
    return split_task(task, sites if isinstance(sites, Mapping) else name_sites(sites))
