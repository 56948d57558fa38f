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
from ...client_sdk.task import Task
from ...core.ray_start import quiet_ray_start
from ...errors import ConfigError, RoundFailed
from ...modelfile import Model
from ...plan import Plan, SecureAggregation
from ...server.optimizers import build_optimizer
from ..flower.client import client_app
from ..flower.grid import InProcessGrid
from ..flower.records import arrays_of, model_of
from ..flower.strategy import FoedusStrategy
from ..flower.telemetry import disable_telemetry
from ..history import History
from ..inprocess.cohort import sample_cohort
from ..inprocess.loop import run_rounds
from ..notices import attach_notices
from ..simulation import adapt_plan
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
        ConfigError: The plan uses a feature that this engine lacks.
        RoundFailed: Flower stopped before the run finished. See its log.
    """
    disable_telemetry()
    plan = case.plan
    if plan.coordinator != "synchronous" or plan.site_privacy or case.fleet:
        raise ConfigError(
            "the Flower engine supports only synchronous rounds, without a [fleet] table or central DP",
            hint="use --engine inproc",
        )
    # With default settings, masks and the committee give the plain result up to quantisation. Other modes and
    # settings would change the model.
    is_exact = plan.protection in ("masks", "committee") and plan.secure == SecureAggregation()
    if plan.protection != "none" and not is_exact:
        raise ConfigError("the Flower engine does not support secure aggregation", hint='set protection = "none"')
    if plan.evaluation.protected:
        raise ConfigError(
            "the Flower engine does not support evaluation with differential privacy or secure aggregation",
            hint="use --engine inproc",
        )
    if plan.upload_compression or plan.download_compression:
        raise ConfigError("the Flower engine does not support [compression]", hint="use --engine inproc")
    if plan.split is not None:
        raise ConfigError("the Flower engine does not support split learning", hint="use --engine inproc")
    case_json = case.model_dump_json(exclude={"fleet"})
    tasks = _load_tasks(case_json)
    plan = adapt_plan(plan, tasks)
    model = next(iter(tasks.values())).initial(plan.seed)
    if plan.aggregator.buffers == "local" and (model.buffers_B.size or model.counters_C.size):
        raise ConfigError('the Flower engine does not support aggregator.buffers = "local"', hint="use --engine inproc")
    app = _make_client_app(plan, case_json)
    if not on_ray:
        return _run_on_grid(plan, model, InProcessGrid(app, len(tasks)), len(tasks))
    server, histories = ServerApp(), list[History]()

    @server.main()
    def main(grid: Grid, _context: Context) -> None:
        histories.append(_run_on_grid(plan, model, grid, len(tasks)))

    with quiet_ray_start():
        run_simulation(server, app, len(tasks), backend_config=ONE_CORE)
    if not histories:
        raise RoundFailed("Flower stopped before the run finished; see its log")
    return histories[0]


def _make_client_app(plan: Plan, case_json: str) -> ClientApp:
    """Create a ClientApp for the case that also reports each node's site name. Ray sends it with every message."""
    app = client_app(
        partial(_get_task, case_json),
        training=plan.training,
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        seed=plan.seed,
        algorithm=plan.algorithm,
        site=partial(_get_site, case_json),
    )

    @app.query()
    def report_site(message: Message, context: Context) -> Message:
        return Message(RecordDict({"site": ConfigRecord({"name": _get_site(case_json, context)})}), reply_to=message)

    return app


def _run_on_grid(plan: Plan, model: Model, grid: Grid, num_sites: int) -> History:
    executor = _FlowerExecutor(plan, model, grid, _query_site_names(grid, num_sites))
    rounds = run_rounds(executor, plan.rounds, plan.evaluation)
    return attach_notices(plan, History(rounds=rounds, model=model_of(executor.arrays, model.layout)))


class _FlowerExecutor:
    """Round executor that drives ``FoedusStrategy`` with the cohorts that the foedus server would sample."""

    def __init__(self, plan: Plan, model: Model, grid: Grid, names: Mapping[int, str]) -> None:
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
        cohort = {self.nodes[site] for site in sample_cohort(self.plan, self.nodes, number)}
        messages = self.strategy.configure_train(number, self.arrays, ConfigRecord(), self.grid)
        return list(self.grid.send_and_receive([m for m in messages if m.metadata.dst_node_id in cohort]))

    def aggregate(self, number: int, replies: Iterable[Message]) -> None:
        arrays, _ = self.strategy.aggregate_train(number, replies)
        if arrays is not None:
            self.arrays = arrays

    def evaluate(self, number: int) -> dict[str, float]:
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


def _get_site(case_json: str, context: Context) -> str:
    return list(_load_tasks(case_json))[int(context.node_config["partition-id"])]


def _get_task(case_json: str, context: Context) -> Task:
    return _load_tasks(case_json)[_get_site(case_json, context)]
