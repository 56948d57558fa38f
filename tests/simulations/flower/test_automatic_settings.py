"""Automatic DP-SGD settings give the same run in Flower as in ``foedus.simulate``."""

import numpy as np
import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

import foedus
import raw_columns
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg
from foedus.client_sdk.dpsgd import mechanism
from foedus.client_sdk.dpsgd.tuning import measurement
from foedus.errors import ConfigError
from foedus.simulations.flower import FoedusStrategy, arrays_of, client_app, model_of
from foedus.simulations.flower.grid import InProcessGrid
from foedus.simulations.flower.records import EXTRAS
from foedus.simulations.scenarios.flower_engine import run_in_flower
from foedus.simulations.scenarios.settings import Case
from foedus.simulations.scenarios.sites import build_sites
from opt_outs import PLAIN
from tiny_task import make_task

PLAN = PLAIN | {"name": "study", "task": "sweep", "rounds": 4, "privacy": {"target_epsilon": 8.0}}
PLAN["training"] = {"steps": 3}


@pytest.fixture(autouse=True)
def without_noise(monkeypatch):
    """Make runs repeatable. The sites are so small that every batch holds all their records."""
    for module in (mechanism, measurement):
        monkeypatch.setattr(module, "deviation", lambda *_, **__: 1e-12)


def make_grid(plan, tasks):
    app = client_app(
        lambda context: tasks[context.node_config["partition-id"]],
        training=plan.training,
        privacy=plan.privacy,
        rounds=plan.rounds,
        algorithm=plan.algorithm,
    )
    return InProcessGrid(app, len(tasks))


@pytest.mark.parametrize("keys", [{}, {"aggregator": {"name": "robust"}, "algorithm": {"name": "fedprox", "mu": 1.0}}])
def test_engine_and_strategy_match_the_simulation(keys):
    plan = PLAN | keys
    case = Case.model_validate({"task": "tiny_task:make_task", "partition": {"kind": "iid", "sites": 4}, "plan": plan})
    tasks = build_sites(case).tasks
    initial = make_task().initial(0)
    expected = foedus.simulate(tasks, plan)
    assert np.abs(expected.model.trainable_D - initial.trainable_D).max() > 0.1

    history = run_in_flower(case, on_ray=False)
    np.testing.assert_allclose(history.model.trainable_D, expected.model.trainable_D, atol=1e-4)
    assert history.privacy_loss == expected.privacy_loss

    strategy = FoedusStrategy.from_plan(plan, make_task(), 4)
    grid = make_grid(strategy.plan, list(tasks.values()))
    result = strategy.start(grid, arrays_of(initial), strategy.plan.rounds)
    np.testing.assert_allclose(model_of(result.arrays).trainable_D, expected.model.trainable_D, atol=1e-4)
    assert not grid.errors


@pytest.mark.parametrize(
    "plan", [PLAN | {"task": "wards"}, PLAIN | {"rounds": 4, "training": {"steps": 10, "learning_rate": 0.3}}]
)
def test_strategy_measures_the_columns(plan):
    task = raw_columns.make_task()
    strategy = FoedusStrategy.from_plan(plan, task, 3)
    grid = make_grid(strategy.plan, list(raw_columns.make_tasks(3).values()))
    result = strategy.start(grid, arrays_of(task.initial(0)), strategy.plan.rounds)
    raw_columns.check_model(model_of(result.arrays, task.layout()), margin=0.1)


def test_strategy_refuses_the_default_secure_aggregation():
    with pytest.raises(ConfigError, match="reads each node's update") as refusal:
        FoedusStrategy.from_plan({}, make_task(), 4)
    assert 'protection = "none"' in refusal.value.hint


@pytest.fixture
def federation():
    task = make_task(90)
    strategy = FoedusStrategy.from_plan(PLAN, task, 4)
    return strategy, make_grid(strategy.plan, [task] * 4), arrays_of(task.initial(0))


def test_another_strategy_spends_nothing(federation):
    _, grid, arrays = federation
    FedAvg().start(grid, arrays, 1)
    assert "does not choose the DP-SGD settings" in grid.errors[0]
    assert not any(context.state for context in grid.contexts.values())


@pytest.mark.parametrize("number", [0, 1, 2, 5])
def test_a_node_refuses_a_repeated_or_unplanned_round(federation, number):
    strategy, grid, arrays = federation
    strategy.start(grid, arrays, 2)
    grid.send_and_receive(strategy.configure_train(number, arrays, ConfigRecord(), grid))
    assert [f"refuses round {number}" in error for error in grid.errors] == [True] * 4


def test_a_reply_without_statistics_is_excluded(federation, caplog):
    strategy, grid, arrays = federation
    replies = grid.send_and_receive(strategy.configure_train(1, arrays, ConfigRecord(), grid))
    del replies[0].content[EXTRAS]
    assert strategy.aggregate_train(1, replies)[0] is not None
    assert "finite float32 values in 'statistics'" in caplog.text
