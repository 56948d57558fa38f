"""A scenario's case in Flower: its messages and foedus' strategy, over nodes in this process or on Ray."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache, partial

from flwr.app import ConfigRecord, Context, Message, MessageType, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy.strategy_utils import sample_nodes
from flwr.simulation import run_simulation

from ...aggregators.registry import aggregator_for
from ...client_sdk.task import Task
from ...errors import ConfigError, RoundFailed
from ...modelfile import Model
from ...plan import Plan
from ...server.optimizers import build_optimizer
from ..flower.client import client_app
from ..flower.grid import InProcessGrid
from ..flower.records import arrays_of, model_of
from ..flower.strategy import FoedusStrategy
from ..flower.telemetry import disable_telemetry
from ..history import History, Round
from ..inprocess.cohort import sample_cohort
from ..notices import attach_notices
from ..simulation import adapt_plan
from .settings import Case
from .sites import build_sites

ONE_CORE = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}}


@contextmanager
def _quiet() -> Iterator[None]:
    """Without what Flower tells of every message."""
    log = logging.getLogger("flwr")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    finally:
        log.setLevel(level)


@_quiet()
def run_in_flower(case: Case, *, on_ray: bool) -> History:
    """Simulate a case by Flower; on Ray its nodes are actors with a core each.

    Cohorts, seeds and models are those of foedus' own engine, bit for bit. Time is not simulated.

    Raises:
        ConfigError: the plan asks for what Flower has not.
        RoundFailed: Flower ended before the run did; its log says why.
    """
    disable_telemetry()
    plan = case.plan
    if plan.coordinator != "synchronous" or plan.site_privacy or case.fleet:
        raise ConfigError("Flower has neither a virtual clock nor other coordinators", hint="use --engine inproc")
    if plan.evaluation.protected:
        raise ConfigError("the Flower engine has neither private nor masked evaluation", hint="use --engine inproc")
    text = case.model_dump_json(exclude={"fleet"})
    tasks = _tasks(text)
    plan = adapt_plan(plan, tasks)
    model = next(iter(tasks.values())).initial(plan.seed)
    app = _named_app(plan, text)
    if not on_ray:
        return _led(plan, model, InProcessGrid(app, len(tasks)), len(tasks))
    server, histories = ServerApp(), list[History]()

    @server.main()
    def main(grid: Grid, _context: Context) -> None:
        histories.append(_led(plan, model, grid, len(tasks)))

    run_simulation(server, app, len(tasks), backend_config=ONE_CORE)
    if not histories:
        raise RoundFailed("Flower has ended the run")
    return histories[0]


def _named_app(plan: Plan, text: str) -> ClientApp:
    """The case's tasks as a ClientApp that also tells which site a node is; Ray sends it with each message."""
    app = client_app(
        partial(_task, text),
        training=plan.training,
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        seed=plan.seed,
        site=partial(_site, text),
    )

    @app.query()
    def tell(message: Message, context: Context) -> Message:
        return Message(RecordDict({"site": ConfigRecord({"name": _site(text, context)})}), reply_to=message)

    return app


def _led(plan: Plan, model: Model, grid: Grid, num_sites: int) -> History:
    """Do the rounds, with the cohorts that foedus' server would draw."""
    names = _names(grid, num_sites)
    nodes = {name: node for node, name in names.items()}
    reference = plan.aggregator.reference
    strategy = FoedusStrategy(
        aggregator=aggregator_for(plan.aggregator),
        optimizer=build_optimizer(plan.server_optimizer),
        layout=model.layout,
        reference_node=None if reference is None else nodes[reference],
        name=names.__getitem__,
        min_available_nodes=len(names),
    )
    arrays, rounds = arrays_of(model), list[Round]()
    for number in range(1, plan.rounds + 1):
        cohort = sample_cohort(plan, nodes, number)
        asked = strategy.configure_train(number, arrays, ConfigRecord(), grid)
        of_cohort = [message for message in asked if names[message.metadata.dst_node_id] in cohort]
        made, _ = strategy.aggregate_train(number, grid.send_and_receive(of_cohort))
        arrays = arrays if made is None else made
        metrics = {}
        if plan.evaluation.due(number, plan.rounds):
            asked = strategy.configure_evaluate(number, arrays, ConfigRecord(), grid)
            metrics = dict(strategy.aggregate_evaluate(number, grid.send_and_receive(asked)) or {})
        rounds.append(Round(number=number, metrics=metrics))
        if plan.evaluation.metric in metrics and plan.evaluation.reached(metrics[plan.evaluation.metric]):
            break
    return attach_notices(plan, History(rounds=tuple(rounds), model=model_of(arrays, model.layout)))


def _names(grid: Grid, num_sites: int) -> dict[int, str]:
    """Which site each node is, once all are there."""
    nodes, _ = sample_nodes(grid, num_sites, num_sites)
    asked = [Message(RecordDict(), dst_node_id=node, message_type=MessageType.QUERY) for node in nodes]
    return {reply.metadata.src_node_id: str(reply.content["site"]["name"]) for reply in grid.send_and_receive(asked)}


@lru_cache(maxsize=2)
def _tasks(text: str) -> Mapping[str, Task]:
    """The tasks of a case, made once in each process."""
    return build_sites(Case.model_validate_json(text)).tasks


def _site(text: str, context: Context) -> str:
    return list(_tasks(text))[int(context.node_config["partition-id"])]


def _task(text: str, context: Context) -> Task:
    return _tasks(text)[_site(text, context)]
