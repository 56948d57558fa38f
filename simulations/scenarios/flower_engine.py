"""Running a scenario case through Flower's message API, with nodes in this process or on Ray."""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import lru_cache, partial

from flwr.app import ConfigRecord, Context, Message, MessageType, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy.strategy_utils import sample_nodes
from flwr.simulation import run_simulation

from ...algorithms.tuning.run_structure import with_structure
from ...client_sdk.data.held_out.overlap import SplitHistory
from ...client_sdk.task import LocalResult, Measurement, Task, TrainingJob
from ...client_sdk.tasks.adapters.flower.telemetry import disable_telemetry
from ...client_sdk.training.algorithm.structure import poll_structure
from ...core.conflict import raise_conflicts
from ...core.ray_start import quiet_ray_start
from ...errors import RoundFailed
from ...models.modelfile import Model
from ...models.site_state import SiteState
from ...plan import Plan
from ...planning.resolver import RunSpec
from ..engines import Runtime, describe_emulation, describe_idle_keys
from ..flower.client import client_app
from ..flower.grid import InProcessGrid
from ..flower.records import add_broadcast, arrays_of, model_of, parse_result
from ..flower.strategy import list_unsupported
from ..history import History
from ..inprocess.executors import SynchronousExecutor, evaluate_site
from ..notices import attach_notices, log_warnings
from ..resolution import resolve_for_tasks, select_sites
from ..simulation import run_executor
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

    Without DP noise, the models are bit-identical to those of the in-process engine. Time is not simulated.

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
    raise_conflicts(list_unsupported(plan, model.layout, has_fleet=case.fleet is not None))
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


def _make_client_app(plan: Plan, case_json: str) -> ClientApp:
    """Create a ClientApp for the case that also reports each node's site name. Ray sends it with every message."""
    trainer = client_app(
        partial(_get_task, case_json),
        training=plan.training,
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        seed=plan.seed,
        algorithm=plan.algorithm,
        site=partial(_get_site, case_json),
    )
    app = ClientApp()
    app.train()(trainer)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        task = _get_task(case_json, context)
        model = model_of(message.content["arrays"], task.layout())
        number = message.content["config"]["server-round"]
        result = evaluate_site(plan, task, model, _get_site(case_json, context), number, SiteState(), SplitHistory())
        return Message(RecordDict({"result": ConfigRecord({"json": json.dumps(asdict(result))})}), reply_to=message)

    @app.query()
    def report_site(message: Message, context: Context) -> Message:
        return Message(RecordDict({"site": ConfigRecord({"name": _get_site(case_json, context)})}), reply_to=message)

    return app


def _run_on_grid(spec: RunSpec, tasks: Mapping[str, Task], model: Model, grid: Grid) -> History:
    plan = with_structure(spec.plan, poll_structure(spec.plan, tasks, spec.plan.name))
    history = run_executor(_FlowerExecutor(plan, tasks, model, grid))
    rounds = tuple(replace(one, num_bytes=0, upload_bytes=0) for one in history.rounds)  # Flower's traffic differs
    notices = (*history.notices, *describe_emulation(plan), *describe_idle_keys(plan, Runtime.IN_PROCESS))
    return attach_notices(spec, replace(history, rounds=rounds, notices=notices))


class _FlowerExecutor(SynchronousExecutor):
    """The in-process engine's server, whose sites train and evaluate on Flower nodes."""

    def __init__(self, plan: Plan, tasks: Mapping[str, Task], model: Model, grid: Grid) -> None:
        super().__init__(plan, tasks, model)
        self._grid = grid
        self._names = _query_site_names(grid, len(tasks))

    def _run_jobs(self, models: Mapping[str, Model], jobs: Mapping[str, TrainingJob]) -> dict[str, LocalResult]:
        number = next(iter(jobs.values())).round
        replies = self._send(MessageType.TRAIN, models, number)
        algorithm = self.plan.algorithm
        return {site: parse_result(replies[site], self.model, "num-examples", algorithm, number) for site in models}

    def _run_evaluations(self, models: Mapping[str, Model], number: int) -> dict[str, Measurement]:
        replies = self._send(MessageType.EVALUATE, models, number)
        return {site: Measurement(**json.loads(replies[site]["result"]["json"])) for site in models}

    def _send(self, kind: str, sites: Collection[str], number: int) -> dict[str, RecordDict]:
        """Send the global model to the sites, and return their replies."""
        content = RecordDict({"arrays": arrays_of(self.model), "config": ConfigRecord({"server-round": number})})
        add_broadcast(content, self.plan.algorithm, self._broadcast)
        messages = [Message(content, node, kind) for node, site in self._names.items() if site in sites]
        replies = {}
        for reply in self._grid.send_and_receive(messages):
            site = self._names[reply.metadata.src_node_id]
            if reply.has_error():
                raise RoundFailed(f"site {site} has failed in round {number}: {reply.error.reason}")
            replies[site] = reply.content
        return replies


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
