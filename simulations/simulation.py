"""``foedus.simulate``: a plan's run on one machine, in the fastest runtime that honours its settings."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from ..algorithms.personalised import personalise_all
from ..algorithms.tuning.run_structure import with_structure
from ..client_sdk.data.cache import read_data_once
from ..client_sdk.task import Task
from ..client_sdk.tasks.interchange.importing import import_model
from ..client_sdk.tasks.interchange.modules import find_torch_task
from ..client_sdk.training.algorithm.structure import poll_structure
from ..client_sdk.training.frozen_source import with_own_base
from ..core import configuration, extensions
from ..core.class_names import use_labels
from ..core.notice import Notice
from ..core.parameters import use_parameters
from ..errors import RoundFailed
from ..models.base_state import raise_difference
from ..models.frozen_base import view_base
from ..models.head_only import thaw_body, use_form
from ..models.modelfile import Model
from ..plan import AggregatorPlan, LocalTraining, Plan, SplitLearning
from ..planning.check.traffic import estimate_round_traffic
from ..planning.outline import RoundOutline
from ..planning.ported_training import adopt_best_metric, describe_ported
from ..server.api.inputs import PlanSource, load_plan
from ..server.rounds.pausing import was_paused
from ..server.storage.records import RunState
from .class_names import add_labels, agree_on_labels
from .columns import compare_sites
from .engines import (
    Runtime,
    choose_runtime,
    describe_emulation,
    describe_idle_keys,
    find_need_for_real_sites,
    remove_protection,
)
from .history import History, Round
from .inprocess.executors import SynchronousExecutor
from .inprocess.gossip import GossipExecutor
from .inprocess.loop import run_rounds
from .layers import report_noise, settle_layers
from .ledger import describe_spent_privacy
from .notices import attach_notices, describe_early_end, log_warnings
from .partitions.partitioners import Indices
from .progress import show_stage
from .reporting import Reporter
from .resolution import resolve_for_tasks, select_sites
from .site_checks import (
    report_doubts,
    report_equal_rows,
    report_trial,
    require_private_tasks,
    require_sound_tasks,
)
from .site_tasks import assign_tasks, require_sites, use_gpu
from .virtual.fleet import INSTANT_FLEET, Fleet
from .virtual.timed_run import count_bytes

log = logging.getLogger(__name__)

# What a simulation without a plan has in place of the defences that it does not name.
NO_DEFENCES: Mapping[str, Any] = {"privacy": None, "protection": "none"}


def simulate(
    task: Task | Mapping[str, Task],
    plan: PlanSource | None = None,
    *,
    sites: int | Sequence[Indices] | Mapping[str, Indices] | None = None,
    rounds: int | Literal["auto"] | None = None,
    aggregator: str | AggregatorPlan | Mapping[str, Any] | None = None,
    training: LocalTraining | Mapping[str, Any] | None = None,
    seed: int | None = None,
    fleet: Fleet | None = None,
    vectorised: bool = False,
    model: Model | str | os.PathLike[str] | None = None,
    accept_columns: bool = False,
    **keys: Any,
) -> History:
    """Simulate federated training on this machine.

    ::

        history = foedus.simulate(task, "plan.toml", sites=4)
        history = foedus.simulate(task, sites=10, aggregator="median")
        history.frame().plot(x="round", y="accuracy")

    With a plan, even ``{}``, the simulation has the defaults of a real study: DP-SGD at ε = 8, secure aggregation and a
    robust rule. Without one, each of them is off unless an argument names it, and ``History.verdict`` says so.

    The plan is checked as at submission, and its warnings are logged. Secure aggregation that would only round the
    result is replaced by the same rule on plain updates. Any other, such as with distributed DP, runs in a
    ``local_federation``, which takes longer. ``History.notices`` says which happened. A terminal shows the
    current round.

    A ``TorchTask`` that names no ``device`` runs on the GPU if there is one, as at a site.

    Args:
        task: A ``TorchTask`` whose examples are split according to ``sites``, or a mapping from site names to tasks.
        plan: A ``Plan``, a dictionary of its keys or a TOML file, as for ``Client.submit``. Arguments that are passed,
            such as ``rounds``, replace its top-level keys.
        sites: The number of sites for an equal IID split, or each site's example indices as a list or by name, such as
            ``foedus.simulations.partitions.dirichlet(labels, 10, rng, alpha=0.1)``. Unnamed sites are numbered, such as
            "site-01" to "site-10".
        rounds: The number of rounds. By default, foedus chooses them. Without DP and ``training``, a number only limits
            the automatic schedule.
        aggregator: The name of an aggregation rule, "robust" to have one selected, or a rule with its parameters.
        training: The local training settings, such as ``{"epochs": 1, "parameters": {"gamma": 2.0}}``. By
            default, foedus chooses the optimizer and its settings.
        seed: The seed for all randomness except that of differential privacy. By default, the plan's or 0.
        fleet: The sites' compute speeds, network links and failure rates, simulated on a virtual clock. By default
            neither time nor failures are simulated.
        vectorised: Train small torch models together with vmap, on the CPU. This is several times faster and changes
            results only by rounding. Where unsupported, as on a virtual clock, sites are trained one by one.
        model: The initial model, or a checkpoint for ``foedus.import_model``. By default it is the plan's ``model``,
            or else the task builds one.
        accept_columns: Run even if a site's columns differ grossly from the others', as ``--accept-columns`` does.
        keys: Other plan keys, such as ``cohort={"count": 5}`` or ``server_optimizer={"name": "fedadam"}``.

    Raises:
        ConfigError: The plan cannot run among these sites, with this task or with a fleet, or the examples cannot be
            partitioned.
        RoundFailed: The run failed.
        LayoutMismatch: ``model`` does not match the task.
    """
    require_sites(task, sites)
    name = (next(iter(task.values())) if isinstance(task, Mapping) else task).name
    given = {"rounds": rounds, "aggregator": aggregator, "training": training, "seed": seed}
    keys = {key: value for key, value in given.items() if value is not None} | keys
    if plan is None:
        values = {"name": "simulated", "task": name, **NO_DEFENCES, **keys, "aggregator": _name_rule(aggregator)}
        validated = configuration.validate(Plan, values, "the simulation")
    else:
        validated, named = load_plan(plan, name, keys)
        model = model or named
    with use_parameters(validated.training.parameters):  # they may select the data
        tasks = assign_tasks(task, sites, validated.seed)
    first = next(iter(tasks.values()))
    initial = model if isinstance(model, Model) else import_model(model, first, seed=validated.seed) if model else None
    validated = adopt_best_metric(validated, describe_ported(first))
    with show_stage("simulating"), use_gpu(() if vectorised else tasks.values()):
        return run(validated, tasks, fleet, vectorised=vectorised, initial=initial, accept_columns=accept_columns)


def _name_rule(aggregator: str | AggregatorPlan | Mapping[str, Any] | None) -> object:
    """Return the plan's ``aggregator`` with the mean, unless it names a rule."""
    if isinstance(aggregator, AggregatorPlan):
        aggregator = aggregator.model_dump(exclude_unset=True)
    return {"name": "mean", **aggregator} if isinstance(aggregator, Mapping) else aggregator or "mean"


@read_data_once()
def run(
    plan: Plan,
    tasks: Mapping[str, Task],
    fleet: Fleet | None = None,
    *,
    vectorised: bool = False,
    initial: Model | None = None,
    accept_columns: bool = False,
) -> History:
    """Simulate a plan until its last round or its evaluation target.

    ``tasks`` maps site names to tasks. The run starts from ``initial``, or else from the first task's initial model.
    See ``simulate`` for the other arguments.

    Raises:
        ConfigError: The plan cannot run among these sites, or with a fleet.
        RoundFailed: The run failed.
    """
    admitted = select_sites(plan, tasks)
    initial = _prepare_initial(plan, next(iter(admitted.values())), initial)
    spec = resolve_for_tasks(plan, tasks, initial)
    spec.require_round()
    plan = spec.plan
    require_private_tasks(plan, admitted)
    runtime = choose_runtime(plan, fleet)
    log_warnings(spec.notices)
    with use_parameters(plan.training.parameters):  # they may select the data
        labels, label_notices = agree_on_labels(admitted, initial.layout.labels)
        row_notices = report_equal_rows(plan, admitted)
        log_warnings(row_notices)
        with use_labels(labels), use_form(initial.layout):
            row_notices += compare_sites(admitted, initial, accept=accept_columns)
        for task in filter(None, map(find_torch_task, admitted.values())) if initial.layout.base_state else ():
            raise_difference(task.compare_base(initial.layout.base_state))
    with use_labels(labels):
        require_sound_tasks(plan, admitted, initial)
        if plan.evaluation.every and any(map(find_torch_task, admitted.values())):
            from .task_split import divide_shared_test_sets  # needs PyTorch

            with use_parameters(plan.training.parameters):
                admitted = divide_shared_test_sets(admitted)
    if runtime is not Runtime.LOCAL_FEDERATION:  # whose server makes the choice
        with use_labels(labels):
            spec, initial = settle_layers(spec, admitted, initial)
        plan = spec.plan
    with use_labels(labels), use_form(initial.layout):
        spec = report_doubts(spec, admitted)
        if runtime is not Runtime.LOCAL_FEDERATION:
            spec = report_noise(spec, admitted, initial.layout)
        row_notices += report_trial(plan, admitted, initial)
    if runtime is Runtime.LOCAL_FEDERATION:
        history = _run_in_local_federation(plan, admitted, initial.with_labels(labels))
    else:
        plain = initial.with_labels(()).with_base_state("")  # as a server stores it
        if plain.base is None:  # the encoder cache would hash bare tensors in every job
            plain = replace(plain, frozen=view_base(plain.layout, plain.frozen))
        with use_labels(labels), use_form(initial.layout):
            history = _run_in_process(plan, admitted, plain, runtime, fleet, vectorised)
        history = replace(history, model=history.model.with_base_state(initial.layout.base_state))
    history = add_labels(history, labels)
    notices = [*history.notices, *row_notices]
    if runtime is not Runtime.LOCAL_FEDERATION:
        log_warnings(label_notices)
        notices += label_notices
        notices += describe_emulation(plan)
        if plan.mode.hides_updates and fleet is None:  # a fleet's links have carried the plain updates
            history = _count_secure_uploads(history, spec.require_round())
    if fleet is None:
        notices += describe_idle_keys(plan, runtime)
    if history.personal_models and any(getattr(task, "shares_test_set", False) for task in admitted.values()):
        text = (
            "All sites evaluate on one test set, which understates a personal model if the site's data is non-IID. "
            "Give each site its own held-out data: simulate({name: task, …})."
        )
        notices.append(Notice("personal_shared_test_set", text))
    return attach_notices(spec, replace(history, notices=tuple(notices)))


def _run_in_process(
    plan: Plan, tasks: Mapping[str, Task], initial: Model, runtime: Runtime, fleet: Fleet | None, vectorised: bool
) -> History:
    if plan.split is not None:
        return _run_split(plan, plan.split, tasks, initial, runtime)
    if runtime is Runtime.VIRTUAL_TIME:
        return _run_in_virtual_time(plan, tasks, initial, fleet)
    return run_untimed(plan, tasks, vectorised=vectorised, initial=initial)


def _prepare_initial(plan: Plan, task: Task, initial: Model | None) -> Model:
    if initial is None:
        return task.initial(plan.seed)
    initial = thaw_body(initial, task.layout())  # each run makes its own choice
    initial.layout.require(task.layout(), f"task {task.name!r}")
    if initial.base is None:
        return initial
    return replace(initial, frozen=dict(with_own_base(initial, task).frozen))  # the sites share one verified copy


def _run_in_local_federation(plan: Plan, tasks: Mapping[str, Task], initial: Model) -> History:
    from .local_run import run_locally  # lazy: importing the server outlasts a small run

    text = (
        f"The simulation runs in a local federation, because {find_need_for_real_sites(plan)} needs real sites. "
        "This is slower, and the seed does not fix the result."
    )
    log.info("%s", text)
    history = run_locally(plan, tasks, initial)
    return replace(history, notices=(*history.notices, Notice("local_federation", text, "info")))


def _run_split(
    plan: Plan, settings: SplitLearning, tasks: Mapping[str, Task], initial: Model, runtime: Runtime
) -> History:
    """Give each task its own split worker. The rest of the run is then an ordinary one, except for its traffic."""
    traffic, plan = extensions.split_learning.Traffic(), plan.model_copy(update={"split": None})
    split = {
        site: extensions.split_learning.InProcessSplitTask(
            extensions.split_learning.require_splittable(one), settings, traffic=traffic
        )
        for site, one in tasks.items()
    }
    if runtime is Runtime.VIRTUAL_TIME:
        history = _run_in_virtual_time(plan, split, initial)
    else:
        history = run_untimed(plan, split, initial=initial)

    def count(round: Round) -> Round:
        up, down = (traffic.total(round.number, sent=sent) for sent in (True, False))
        return replace(round, num_bytes=up + down, upload_bytes=up)

    return replace(history, rounds=tuple(map(count, history.rounds)))


def run_untimed(
    plan: Plan, tasks: Mapping[str, Task], *, vectorised: bool = False, initial: Model | None = None
) -> History:
    """Run a resolved plan in the in-process loop. It gives the same models as the virtual clock, but faster."""
    initial = initial or next(iter(tasks.values())).initial(plan.seed)
    plan = with_structure(plan, poll_structure(plan, tasks, plan.name))
    executor = (GossipExecutor if plan.gossip else SynchronousExecutor)(plan, tasks, initial, vectorised=vectorised)
    return run_executor(executor)


def run_executor(executor: SynchronousExecutor | GossipExecutor) -> History:
    """Run the rounds of an executor's plan."""
    plan = executor.plan
    rounds = run_rounds(executor, plan.rounds, plan.evaluation, executor.ends_after)

    def complete(round: Round) -> Round:
        (up, down), site_metrics = executor.traffic.get(round.number, (0, 0)), executor.site_metrics
        round = replace(round, pooled=executor.pooled.get(round.number))
        return replace(round, num_bytes=up + down, upload_bytes=up, site_metrics=site_metrics.get(round.number, {}))

    privacy, loss = describe_spent_privacy(plan, executor.ledgers)
    return History(
        rounds=tuple(map(complete, rounds)),
        model=executor.model,
        notices=tuple(executor.list_notices()),
        personal_models=personalise_all(plan, executor.model, executor.states),
        privacy=privacy,
        privacy_loss=loss,
        _reporter=Reporter(plan, executor.ledgers),
    )


def _run_in_virtual_time(plan: Plan, tasks: Mapping[str, Task], initial: Model, fleet: Fleet | None = None) -> History:
    from .virtual.federation import run_in_time  # lazy: importing the server outlasts a small run

    cohort = plan.cohort.model_copy(update={"exclude": ()})  # only the admitted sites exist
    plain = remove_protection(plan).model_copy(update={"cohort": cohort})
    result = run_in_time(plain, tasks, fleet or INSTANT_FLEET, seed=plan.seed, initial=initial)
    if result.run.state is not RunState.FINISHED and not was_paused(notice.code for notice in result.notices):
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
            pooled=json.loads(round.pooled or "null"),
        )
        for round in result.rounds
    )
    about_plain = {notice.code for notice in result.spec.notices} if result.spec else set()
    recorded = [notice for notice in result.notices if notice.code not in about_plain]
    return History(
        rounds=tuple(rounds),
        model=result.model,
        notices=(*recorded, *describe_early_end(result.run.reason, len(result.rounds), plan)),
        personal_models=result.personal_models,
        privacy=result.privacy,
        privacy_loss=result.privacy_loss,
        _reporter=Reporter(plan, result.ledgers, [round.account for round in result.rounds]),
    )


def _count_secure_uploads(history: History, outline: RoundOutline) -> History:
    """Return the history with each plain upload counted at the size that it has under the plan's protection."""
    unprotected = replace(outline, plan=outline.plan.model_copy(update={"protection": "none"}), session=None)
    secure, plain = (estimate_round_traffic(each).site_sends for each in (outline, unprotected))

    def recount(round: Round) -> Round:
        upload_bytes = round.upload_bytes * secure // plain
        return replace(round, num_bytes=upload_bytes + round.download_bytes, upload_bytes=upload_bytes)

    return replace(history, rounds=tuple(map(recount, history.rounds)))
