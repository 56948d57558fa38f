"""Running a scenario case through Flower's message API, with nodes in this process or on Ray."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache, partial

from flwr.app import ConfigRecord, Context, Message, MessageType, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy.strategy_utils import sample_nodes
from flwr.simulation import run_simulation

from ...aggregators.registry import aggregator_for
from ...algorithms.registry import algorithm_for
from ...client_sdk.task import Task
from ...client_sdk.tasks.adapters.flower.telemetry import disable_telemetry
from ...core.conflict import Conflict, raise_conflicts
from ...core.ray_start import quiet_ray_start
from ...errors import RoundFailed
from ...models.modelfile import Model
from ...plan import Plan
from ...planning.resolver import RunSpec
from ...server.model_update.optimizers import build_optimizer
from ..engines import Runtime, describe_emulation, describe_idle_keys, find_need_for_secure_aggregation
from ..flower.client import client_app
from ..flower.grid import InProcessGrid
from ..flower.records import arrays_of, model_of
from ..flower.strategy import FoedusStrategy
from ..history import History
from ..inprocess.cohort import make_job, sample_cohort
from ..inprocess.loop import run_rounds
from ..ledger import SimulatedLedger, describe_spent_privacy
from ..notices import attach_notices, log_warnings
from ..resolution import resolve_for_tasks, select_sites
from .settings import Case
from .sites import build_sites

ONE_CORE = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}}


@contextmanager
def _quiet() -> Iterator[None]:
    """Suppress Flower's per-message logging."""
    log = logging.getLogger("flwr")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    finally:
        log.setLevel(level)


@_quiet()
def run_in_flower(case: Case, *, on_ray: bool) -> History:
    """Simulate a case in Flower. On Ray, each node is an actor with one core.

    Cohorts, seeds and models are bit-identical to those of the in-process engine. Time is not simulated.

    Raises:
        ConfigError: Submission would refuse the plan, or it uses a feature that this engine lacks.
        RoundFailed: A round failed, or Flower stopped before the run finished.
    """
    disable_telemetry()
    case_json = case.model_dump_json(exclude={"fleet"})
    tasks = _load_tasks(case_json)
    model = next(iter(_load_nodes(case_json).values())).initial(case.plan.seed)
    spec = resolve_for_tasks(case.plan, tasks, model)
    spec.require_round()
    plan, tasks = spec.plan, _load_nodes(case_json)
    raise_conflicts(_list_unsupported(plan, case, model))
    log_warnings(spec.notices)
    app = _make_client_app(plan, case_json)
    if not on_ray:
        return _run_on_grid(spec, tasks, model, InProcessGrid(app, len(tasks)))
    server, histories = ServerApp(), list[History]()

    @server.main()
    def main(grid: Grid, _context: Context) -> None:
        histories.append(_run_on_grid(spec, tasks, model, grid))

    with quiet_ray_start():
        run_simulation(server, app, len(tasks), backend_config=ONE_CORE)
    if not histories:
        raise RoundFailed("Flower stopped before the run finished; see its log")
    return histories[0]


def _list_unsupported(plan: Plan, case: Case, model: Model) -> Iterator[Conflict]:
    """Yield a conflict for each setting that this engine would ignore."""
    algorithm, has_buffers = algorithm_for(plan.algorithm), model.buffers_B.size or model.counters_C.size
    secure = find_need_for_secure_aggregation(plan)
    settings = {
        "coordinator": (plan.coordinator != "synchronous", f'coordinator = "{plan.coordinator}"'),
        "fleet": (case.fleet, "[fleet]"),
        "central-dp": (plan.site_privacy, "central DP"),
        "secure-aggregation": (secure, f"secure aggregation that changes the result ({secure})"),
        "protected-evaluation": (plan.evaluation.protected, "private or masked evaluation"),
        "compression": (plan.compresses, "[compression]"),
        "split-learning": (plan.split, "split learning"),
        "optimizer-state": (plan.training.keep_optimizer_state, "training.keep_optimizer_state"),
        "local-buffers": (plan.aggregator.buffers == "local" and has_buffers, 'aggregator.buffers = "local"'),
        "algorithm": (
            algorithm and (algorithm.keeps_state or algorithm.has_server_half()),
            "an algorithm that keeps state at the sites or the server",
        ),
    }
    for rule, (is_used, label) in settings.items():
        if is_used:
            yield Conflict(f"flower/{rule}", f"the Flower engine does not support {label}", "use --engine inproc")


def _make_client_app(plan: Plan, case_json: str) -> ClientApp:
    """Create a ClientApp for the case that also reports each node's site name. Ray sends it with every message."""
    make_app = partial(
        client_app,
        partial(_get_task, case_json),
        training=plan.training,
        rounds=plan.rounds,
        seed=plan.seed,
        algorithm=plan.algorithm,
        site=partial(_get_site, case_json),
    )
    app = ClientApp()
    app.train()(make_app(privacy=plan.example_privacy))
    app.evaluate()(make_app())  # an app with DP-SGD refuses exact metrics, which a site with the default policy sends

    @app.query()
    def report_site(message: Message, context: Context) -> Message:
        return Message(RecordDict({"site": ConfigRecord({"name": _get_site(case_json, context)})}), reply_to=message)

    return app


def _run_on_grid(spec: RunSpec, tasks: Mapping[str, Task], model: Model, grid: Grid) -> History:
    plan = spec.plan
    executor = _FlowerExecutor(plan, tasks, model, grid)
    rounds = run_rounds(executor, plan.rounds, plan.evaluation)
    privacy, loss = describe_spent_privacy(plan, executor.ledgers)
    history = History(
        rounds=rounds,
        model=model_of(executor.arrays, model.layout),
        notices=(*describe_emulation(plan), *describe_idle_keys(plan, Runtime.IN_PROCESS)),
        privacy=privacy,
        privacy_loss=loss,
    )
    return attach_notices(spec, history)


class _FlowerExecutor:
    """Round executor that drives ``FoedusStrategy`` with the cohorts that the foedus server would sample."""

    def __init__(self, plan: Plan, tasks: Mapping[str, Task], model: Model, grid: Grid) -> None:
        names = _query_site_names(grid, len(tasks))
        self.ledgers = {site: SimulatedLedger(task) for site, task in tasks.items()}
        self.plan, self.grid, self.arrays = plan, grid, arrays_of(model)
        self.nodes = {name: node for node, name in names.items()}
        reference = plan.aggregator.reference
        self.strategy = FoedusStrategy(
            aggregator=aggregator_for(plan.aggregator),
            optimizer=build_optimizer(plan.server_optimizer),
            layout=model.layout,
            reference_node=None if reference is None else self.nodes[reference],
            name=names.__getitem__,
            min_available_nodes=len(names),
        )

    def train(self, number: int) -> Iterable[Message]:
        plan, cohort = self.plan, sample_cohort(self.plan, self.nodes, number)
        for site in cohort:
            self.ledgers[site].charge_training(make_job(plan, number, site))
        messages = self.strategy.configure_train(number, self.arrays, ConfigRecord(), self.grid)
        nodes = {self.nodes[site] for site in cohort}
        replies = list(self.grid.send_and_receive([m for m in messages if m.metadata.dst_node_id in nodes]))
        for reply in replies:
            if reply.has_error():  # the strategy would go on without the site
                site = self.strategy.name(reply.metadata.src_node_id)
                raise RoundFailed(f"site {site} has failed in round {number}: {reply.error.reason}")
        return replies

    def aggregate(self, number: int, replies: Iterable[Message]) -> None:
        arrays, _ = self.strategy.aggregate_train(number, replies)
        if arrays is None:
            raise RoundFailed(f"the updates of round {number} cannot be aggregated", hint="--engine inproc says why")
        self.arrays = arrays

    def evaluate(self, number: int) -> dict[str, float]:
        for ledger in self.ledgers.values():
            ledger.charge_evaluation(self.plan.evaluation, self.plan.rounds)
        messages = self.strategy.configure_evaluate(number, self.arrays, ConfigRecord(), self.grid)
        return dict(self.strategy.aggregate_evaluate(number, self.grid.send_and_receive(messages)) or {})


def _query_site_names(grid: Grid, num_sites: int) -> dict[int, str]:
    """Wait for all nodes and return the site name of each."""
    nodes, _ = sample_nodes(grid, num_sites, num_sites)
    queries = [Message(RecordDict(), dst_node_id=node, message_type=MessageType.QUERY) for node in nodes]
    return {reply.metadata.src_node_id: str(reply.content["site"]["name"]) for reply in grid.send_and_receive(queries)}


@lru_cache(maxsize=2)
def _load_tasks(case_json: str) -> Mapping[str, Task]:
    """Build the tasks of a case once per process."""
    return build_sites(Case.model_validate_json(case_json)).tasks


@lru_cache(maxsize=2)
def _load_nodes(case_json: str) -> Mapping[str, Task]:
    """Return the tasks of the sites that the plan admits."""
    return select_sites(Case.model_validate_json(case_json).plan, _load_tasks(case_json))


def _get_site(case_json: str, context: Context) -> str:
    return list(_load_nodes(case_json))[int(context.node_config["partition-id"])]


def _get_task(case_json: str, context: Context) -> Task:
    return _load_tasks(case_json)[_get_site(case_json, context)]
