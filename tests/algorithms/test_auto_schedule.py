"""A plan without privacy and rounds: foedus chooses the optimizer, steers the learning rate and ends the run."""

import math
from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.auto_schedule import AutoSchedule
from foedus.algorithms.interface import ServerRound
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.client_sdk.training.optimizer import DampedAdam
from foedus.errors import ConfigError, InvalidUpdate
from foedus.plan import LocalTraining, Plan
from foedus.planning.resolver import resolve
from foedus.server.rounds.convergence import Convergence, describe_end, read_losses, update_convergence
from foedus.server.rounds.model_selection import Selection
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

PLAN = {"name": "toy", "task": "toy", "privacy": None, "aggregator": {"name": "robust"}}
SIZES = (200, 130, 97, 65)
BATCH_NORM_TASK = """
import torch
from foedus import TorchTask
from torch import nn

task = TorchTask(
    name="toy",
    model=lambda: nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)),
    loss=lambda model, batch: model(batch).square().mean(),
    train_data=lambda: list(torch.arange(4 * 81.0).reshape(81, 4).sin()),
)
"""


def make_plan(**keys):
    return resolve(Plan.model_validate(PLAN | keys), 4).plan


def draw(count, seed, scale=1.0):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 4, generator=generator)
    return x, scale * (3 + x[:, :1] - 0.5 * x[:, 1:2] + 0.5 * torch.randn(count, 1, generator=generator))


def build_mlp():
    return nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 1))


def make_task(count=64, seed=0, scale=1.0, kind=foedus.TorchTask, **fields):
    defaults = {
        "model": build_mlp,
        "loss": lambda model, batch: mse_loss(model(batch[0]), batch[1]),
        "test_data": lambda: TensorDataset(*draw(count // 2, seed + 10, scale)),
    }
    return kind(name="toy", train_data=lambda: TensorDataset(*draw(count, seed, scale)), **defaults | fields)


def simulate(scale=1.0, fields=None, **keys):
    tasks = {f"s{seed}": make_task(size, seed, scale, **fields or {}) for seed, size in enumerate(SIZES)}
    history = foedus.simulate(tasks, PLAN | {"protection": "none"} | keys)
    x, y = draw(2000, 99, scale)
    predictions = tasks["s0"].load_module(history.model).eval()(x).detach()
    return history, 1 - float(mse_loss(predictions, y) / y.var())


def make_job(training, **fields):
    return TrainingJob(run="r", round=2, site="s", training=training, seed=0, **fields)


def train(task, rate=(1, 1), **training):
    plan = make_plan(training=training)
    job = make_job(plan.training, algorithm=plan.algorithm, broadcast={"rate": np.float32(rate)})
    initial = task.initial(0)
    result = train_model(task, initial, job)
    return result, result.model.trainable_D - initial.trainable_D if result.update_D is None else result.update_D


def step(state, weights, update, trend):
    vectors = {"received_D": np.float32(weights), "update_D": np.float32(update)}
    counts = {"extras": {}, "sites": ("a",), "total_weight": 1, "max_weight": 1, "clipped": False}
    round = ServerRound(number=2, training=LocalTraining(epochs=1), notify=print, trend=trend, **vectors, **counts)
    update_D, state = AutoSchedule().update(state, round)
    return vectors["received_D"] + update_D, state


def test_a_plan_without_rounds_or_training_gets_the_schedule():
    plan = make_plan()
    assert (plan.has_auto_schedule, plan.rounds, plan.training.epochs) == (True, 60, 1)
    assert make_plan(rounds="auto") == plan == resolve(Plan.model_validate_json(plan.model_dump_json()), 4).plan
    assert make_plan(training={"steps": 7}).training.steps == 7
    assert make_plan(rounds=9, algorithm="auto-schedule").rounds == 9
    assert (make_plan(rounds=9).has_auto_schedule, make_plan(rounds=9).rounds) == (True, 9)
    assert make_plan(rounds=9, training={"epochs": 1}).algorithm is None


@pytest.mark.parametrize(
    "keys", [{"coordinator": "gossip"}, {"coordinator": "asynchronous"}, {"server_optimizer": {"name": "fedadam"}}]
)
def test_a_plan_that_the_schedule_cannot_steer_is_told_what_to_state(keys):
    with pytest.raises(ConfigError, match=r"(?s)automatic schedule cannot be combined.*state rounds and \[training\]"):
        make_plan(protection="none", aggregator={"name": "mean"}, **keys)


@pytest.mark.parametrize("scale", [1.0, 1e4])
def test_targets_in_any_unit_are_learned_and_the_run_ends(scale):
    history, r2 = simulate(scale)
    assert r2 > 1.25 / 1.5 - 0.03  # the share of the variance that the features explain
    assert len(history.rounds) < 60
    assert "converged" in {notice.code for notice in history.notices}
    assert "decided when to stop" in history.verdict.result


def test_without_held_out_data_the_run_has_a_fixed_length_and_says_so():
    history, r2 = simulate(fields={"test_data": lambda: None})
    assert (len(history.rounds), r2 > 0.8) == (30, True)
    assert "no_validation_loss" in {notice.code for notice in history.notices}


def test_the_plans_and_the_tasks_choices_win():
    def own(parameters, _training):
        return torch.optim.SGD(parameters.values(), lr=0.02)

    task = make_task()
    plain = LocalTraining(epochs=1, learning_rate=0.02)
    initial = task.initial(0)
    expected = task.train(initial, make_job(plain)).model.trainable_D - initial.trainable_D
    np.testing.assert_array_equal(train(task, (64, 1), learning_rate=0.02)[1], expected)
    np.testing.assert_array_equal(train(task, (1, 64), learning_rate=0.02)[1], expected)
    np.testing.assert_allclose(train(make_task(optimizer=own), (64, 1))[1], expected, atol=1e-7)
    np.testing.assert_allclose(train(make_task(optimizer=own), (1, 0.25))[1], expected / 4, atol=1e-7)
    assert train(task, batch_size=8)[0].num_steps == 8


def build_batch_norm():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


@pytest.mark.parametrize(("count", "micro_batch_size", "num_steps"), [(65, None, 2), (65, 16, 2), (81, 16, 3)])
def test_batch_norm_never_gets_a_single_example(count, micro_batch_size, num_steps):
    task = make_task(count, model=build_batch_norm, micro_batch_size=micro_batch_size)
    assert train(task)[0].num_steps == num_steps


@pytest.mark.slow
def test_batch_norm_never_gets_a_single_example_on_a_cluster(tmp_path):
    (tmp_path / "task.py").write_text(BATCH_NORM_TASK)
    entry = TaskEntry(entry=f"{tmp_path / 'task.py'}:task", layout={"dp": 2})
    task = load_tasks({"toy": entry}, tmp_path, ClusterSettings())["toy"].task
    assert train(task)[0].num_steps == 3


@pytest.mark.parametrize(("weight", "growth"), [(1000, 2), (10, 1)])
def test_the_rate_grows_while_the_steps_are_tiny_beside_the_weights(weight, growth):
    weights, state = step({}, [weight, 0], [0, 1], "unknown")
    _, state = step(state, weights, [1, 0.2], "better")
    assert state["rate"].tolist() == [growth, 1]


def test_a_site_lowers_a_rate_that_overflows_but_reports_broken_data():
    result, update_D = train(make_task(640), learning_rate=5.0)
    assert result.learning_rates[0] < 5
    assert np.isfinite(update_D).all()
    with pytest.raises(InvalidUpdate, match="broken examples"):
        train(make_task(scale=math.inf))


def test_the_server_goes_back_without_repeating_a_model():
    best, state = step({}, [1, 0], [0, 2], "unknown")
    diverged, state = step(state, best, [100, 0], "better")
    weights, state = step(state, diverged, [1e6, 1e6], "go-back")
    np.testing.assert_allclose(weights, [1.2, 2], rtol=1e-4)
    assert state["rate"].tolist() == [1, 0.25]


class Stumbling(foedus.TorchTask):
    def train(self, received, job):
        result = super().train(received, job)
        if job.round != 8:
            return result
        return replace(result, model=replace(result.model, trainable_D=result.model.trainable_D + 30))


def test_the_server_and_the_simulator_recover_alike_from_a_diverged_round():
    plain, r2 = simulate(fields={"kind": Stumbling}, aggregator={"name": "mean"})
    losses = dict(plain.curve("loss"))
    assert losses[8] > 1000 * losses[7]
    assert r2 > 0.8
    served, _ = simulate(fields={"kind": Stumbling}, aggregator={"name": "mean"}, protection="masks")
    assert dict(served.curve("loss")) == pytest.approx(losses)
    assert "converged" in {notice.code for notice in served.notices}


def follow(losses_by_round, f=0):
    state, trends = Convergence(), []
    for number, losses in enumerate(losses_by_round, 1):
        state = update_convergence(state, number, losses, f)
        trends.append(state.trend)
    return state, trends


def test_the_trend_and_the_end_follow_the_best_loss():
    values = [9, 8, 5, 4.5, 4.6, 4.7, 4.7, 4.5, 4.51, 4.52]
    state, trends = follow({"a": (10, value)} for value in values)
    assert trends == [
        "better",
        "better",
        "much-better",
        "better",
        "worse",
        "worse",
        "go-back",
        "same",
        "worse",
        "worse",
    ]
    assert state.has_ended(make_plan(), 10)
    assert not follow({"a": (10, value)} for value in values[:-1])[0].has_ended(make_plan(), 9)
    assert follow([{"a": (10, 1.0)}, {"a": (10, math.inf)}])[1][-1] == "go-back"
    _, trends = follow({"a": (10, value)} for value in (1.0, 2.0, 3.0, 1.5, 1.6))
    assert trends == ["better", "go-back", "recovering", "recovering", "go-back"]
    assert Selection.from_json(Selection(convergence=state).to_json()).convergence.best == {"a": [10, 4.5]}


def test_an_absent_site_or_a_liar_does_not_change_the_trend():
    first = {"a": (10, 1.0), "b": (10, 2.0), "c": (10, 9.0), "d": (10, 3.0)}
    assert follow([first, {"a": (10, 1.1), "b": (10, 2.1)}])[1][-1] == "worse"
    for lie in (1e30, math.inf):
        honest = {"a": (10, 0.9), "b": (10, 1.9), "c": (10, 8.9)}
        assert follow([first, honest | {"d": (10**7, lie)}], f=1)[1][-1] == "better"


def test_a_failed_forgeable_or_incomplete_masked_sum_changes_nothing():
    masked, reports = {"evaluation": {"protection": "masks"}}, [("a", 0, {}), ("b", 0, {})]
    mean = make_plan(aggregator={"name": "mean"}, **masked)
    assert read_losses(mean, {"loss": 2.0}, reports) == {"a b": (1, 2.0)}
    assert not read_losses(mean, {}, reports)
    assert not read_losses(make_plan(**masked), {"loss": 2.0}, reports)
    first, other = {"a b c": (1, 1.0)}, {"a b": (1, 9.0)}
    assert follow([first, other, other])[0].best == first
    assert follow([first, other, other, other])[0].best == other


def test_a_run_that_ends_on_a_diverged_model_warns():
    state, _ = follow([{"a": (10, 1.0)}, {"a": (10, 5.0)}])
    [notice] = describe_end(make_plan(algorithm="auto-schedule", rounds=2), state, 2)
    assert (notice.code, notice.level) == ("last_model_worse", "warning")


def test_an_optimizer_that_reads_the_plans_rate_gets_the_growth():
    task = make_task(optimizer=lambda named, training: torch.optim.SGD(named.values(), training.learning_rate))
    assert train(task, (4, 1))[0].learning_rates[0] == 4 * train(task)[0].learning_rates[0]


def test_damped_adam_follows_its_formula():
    rng = np.random.default_rng(0)
    expected, first, second = rng.normal(size=5), 0.0, 0.0
    weights = nn.Parameter(torch.tensor(expected))
    optimizer = DampedAdam([weights], 0.1)
    for step in (1, 2, 3):
        gradient = rng.normal(size=5)
        weights.grad = torch.tensor(gradient).to_sparse()
        optimizer.step()
        first, second = 0.9 * first + 0.1 * gradient, 0.999 * second + 0.001 * gradient**2
        damped = (0.2 * second + 0.8 * second.mean()) / (1 - 0.999**step)
        expected = expected - 0.1 * first / (1 - 0.9**step) / np.sqrt(damped)
    np.testing.assert_allclose(weights.detach(), expected)
