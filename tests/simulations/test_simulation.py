"""``foedus.simulate``: reproducible simulation of a task, and the per-round history that it returns."""

from __future__ import annotations

import sys
from typing import Any

import foedus
import numpy as np
import pytest
import torch
from foedus.errors import ConfigError
from foedus.plan import AggregatorPlan, LocalTraining
from foedus.simulations.attacks import Malicious, attack
from foedus.simulations.history import History, Round
from foedus.simulations.partitions import by_key, shards
from foedus.simulations.virtual.fleet import Fleet, Machine
from torch import nn
from torch.utils.data import TensorDataset


def line() -> foedus.TorchTask:
    """y = 2 x, in 40 examples; 10 more are held out."""
    x = torch.linspace(-1, 1, 50)[:, None]
    data = TensorDataset(x, 2 * x)
    return foedus.TorchTask(
        name="line",
        model=lambda: nn.Linear(1, 1),
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        train_data=lambda: TensorDataset(*data[:40]),
        test_data=lambda: TensorDataset(*data[40:]),
    )


SGD = LocalTraining(epochs=1, batch_size=4, learning_rate=0.5)


def test_sites_learn_from_their_parts_and_a_seed_gives_the_same_bits() -> None:
    first, again = (foedus.simulate(line(), sites=5, rounds=15, training=SGD, seed=3) for _ in range(2))
    assert [round.number for round in first.rounds] == list(range(1, 16))
    assert first.rounds[-1].metrics["loss"] < 1e-3 < first.rounds[0].metrics["loss"]
    assert np.array_equal(first.model.trainable_D, again.model.trainable_D)
    assert not np.array_equal(
        first.model.trainable_D, foedus.simulate(line(), sites=5, rounds=15, training=SGD).model.trainable_D
    )


def test_a_partition_rule_and_target_of_ones_own() -> None:
    sites = by_key([f"hospital {number % 8}" for number in range(40)])
    history = foedus.simulate(
        line(),
        sites=sites,
        rounds=50,
        aggregator=AggregatorPlan(name="trimmed-mean", f=1),
        training=SGD,
        cohort={"count": 6},
        evaluation={"target": 0.01},
    )
    assert len(history.rounds) < 50
    assert history.rounds[-1].metrics["loss"] <= 0.01 < history.rounds[-2].metrics["loss"]


@pytest.mark.parametrize("gossip", [{"topology": "ring"}, {"topology": "groups", "mixing": "masked"}])
def test_sites_learn_from_each_other_without_a_server(gossip: dict[str, Any]) -> None:
    def gossiped(rounds: int) -> History:
        sites = shards(np.arange(40), 5, np.random.default_rng(0))  # everybody sees pieces of the line
        return foedus.simulate(line(), sites=sites, rounds=rounds, training=SGD, coordinator="gossip", gossip=gossip)

    history = gossiped(15)
    assert history.rounds[-1].metrics["loss"] < 1e-3 < history.rounds[0].metrics["loss"]
    np.testing.assert_allclose(history.model.trainable_D, [2, 0], atol=0.05)
    assert np.array_equal(gossiped(2).model.trainable_D, gossiped(2).model.trainable_D)


def test_a_leader_merges_by_any_rule() -> None:
    shared = {"sites": 5, "rounds": 2, "training": SGD, "aggregator": AggregatorPlan(name="median")}
    led = foedus.simulate(line(), coordinator="gossip", gossip={"topology": "leader"}, **shared)
    np.testing.assert_allclose(led.model.trainable_D, foedus.simulate(line(), **shared).model.trainable_D, atol=1e-6)


@pytest.mark.parametrize("protection", ["none", "auto"])
def test_robust_learns_despite_an_attacker_and_says_which_rule_ran(protection: str) -> None:
    tasks = {f"site-{number}": line() for number in range(4)}
    tasks["attacker"] = Malicious(line(), attack("ipm", epsilon=10.0))
    options = {"rounds": 5, "training": SGD, "protection": protection}
    history = foedus.simulate(tasks, aggregator="robust", **options)
    assert history.rounds[-1].metrics["loss"] < 1e-3 < foedus.simulate(tasks, **options).rounds[-1].metrics["loss"]
    assert [notice.code for notice in history.notices].count("rule_selected") == 1


def test_one_model_goes_round() -> None:
    history = foedus.simulate(
        line(), sites=4, rounds=12, training=SGD, coordinator="gossip", gossip={"topology": "cyclic"}
    )
    assert history.rounds[-1].metrics["loss"] < 0.01


@pytest.mark.parity
def test_a_virtual_clock_changes_no_model() -> None:
    options = {"sites": 5, "rounds": 3, "training": SGD, "server_optimizer": {"name": "fedadam"}}
    untimed = foedus.simulate(line(), **options)
    timed = foedus.simulate(line(), **options, fleet=Fleet(Machine(step_seconds=2.0)))
    assert np.array_equal(timed.model.trainable_D, untimed.model.trainable_D)
    assert [round.metrics for round in timed.rounds] == [round.metrics for round in untimed.rounds]
    assert [round.seconds for round in timed.rounds] == [6.0, 12.0, 18.0]  # two steps and an evaluation
    assert timed.rounds[0].num_bytes > 0


def test_asynchronous_rounds_do_not_wait_for_the_slow() -> None:
    fleet = Fleet(Machine(step_seconds=1.0), named={"site-1": Machine(step_seconds=1000.0)})
    history = foedus.simulate(
        line(), sites=5, rounds=6, training=SGD, fleet=fleet, coordinator="asynchronous", buffer={"size": 2}
    )
    assert history.rounds[-2].seconds < 50
    assert history.rounds[-1].seconds > 1000  # the last model is measured by all


@pytest.mark.parametrize(
    ("task", "options", "message"),
    [
        (line(), {}, "task 'line' cannot be split among sites"),
        ({"a": line()}, {"sites": 2}, "already a mapping of per-site tasks"),
        ({"a": line()}, {"aggregator": "mode"}, "there is no aggregator 'mode'"),
        ({"a": line()}, {"cohort": {"count": 3}}, "the plan needs 3 sites, but there is 1"),
        ({"a": line()}, {"round": 3}, "the simulation: round is not a known key"),
        ({"a": line()}, {"protection": "masks"}, "the plan needs 3 sites"),
    ],
)
def test_what_cannot_be_simulated_is_refused(task: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        foedus.simulate(task, **options)


def history() -> History:
    rounds = (Round(number=1, seconds=2.0, metrics={"loss": 0.5}), Round(number=2, seconds=4.0, metrics={}))
    return History(rounds=rounds, model=line().initial(0))


def test_a_history_is_a_frame() -> None:
    pytest.importorskip("pandas")
    frame = history().frame()
    assert list(frame.columns) == ["round", "seconds", "num_bytes", "loss"]
    assert frame["loss"].isna().tolist() == [False, True]


@pytest.mark.parametrize(
    ("sites", "message"),
    [
        (0, "there are 0 sites"),
        ([], "there are no sites"),
        (41, "40 examples are too few for 41 sites"),
        ([[0, 1], [2, 40]], "site 'site-2' has invalid example indices, expected indices 0 to 39"),
        ([[0.5]], "site 'site-1' has invalid example indices"),
    ],
)
def test_sites_that_cannot_be_are_refused(sites: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        foedus.simulate(line(), sites=sites)


def test_without_pandas_it_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match="a DataFrame needs the package pandas"):
        history().frame()


@pytest.mark.parametrize(("buffers", "loss", "stored"), [("local", 1.0, 0.0), ("average", 5.0, 3.0)])
def test_batchnorm_statistics_follow_the_plan(buffers, loss, stored):
    """Two sites have means 1 and 5. The loss is 1 plus the squared error of the running mean in evaluation."""

    def make_task(mean):
        data = TensorDataset(mean + torch.tensor([[-1.0], [1.0]]))
        return foedus.TorchTask(
            name="norm",
            model=lambda: nn.BatchNorm1d(1, momentum=1.0),
            loss=lambda model, batch: 1 + 0 * model(batch[0]).sum() + (model.running_mean[0] - mean) ** 2,
            train_data=lambda: data,
            test_data=lambda: TensorDataset(mean + torch.tensor([[-2.0], [2.0]])),
        )

    tasks = {"a": make_task(1.0), "b": make_task(5.0)}
    history = foedus.simulate(tasks, rounds=2, training={"epochs": 1}, aggregator=AggregatorPlan(buffers=buffers))
    assert history.rounds[-1].metrics["loss"] == pytest.approx(loss)
    assert history.model.buffers_B[0] == pytest.approx(stored)
