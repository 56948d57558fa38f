"""Training parameters and unusual metrics in simulations, for each kind of task."""

import foedus
import numpy as np
import pytest
import torch
from foedus.errors import ConfigError
from foedus.simulations.virtual.federation import INSTANT_FLEET
from sklearn.linear_model import SGDRegressor

ENGINES = {"untimed": {}, "virtual": {"fleet": INSTANT_FLEET}, "vectorised": {"vectorised": True}}


def build_model():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


TORCH = foedus.TorchTask(
    name="pull",
    model=build_model,
    loss=lambda model, x: (model(x) - foedus.current_parameters()["target"]).square().mean() / 2,
    train_data=lambda: torch.ones(foedus.current_parameters()["size"], 1),
    test_data=lambda: torch.ones(5, 1),
    metrics=lambda *_: {"dice": torch.tensor([0.5, torch.nan]), "confusion": torch.eye(2)},
)


@pytest.mark.parametrize("engine", ENGINES.values(), ids=ENGINES)
def test_the_built_in_loop_gives_parameters_to_the_loss_and_the_data(engine):
    training = {"steps": 1, "learning_rate": 0.25, "parameters": {"target": 4, "size": 32}}
    history = foedus.simulate(TORCH, sites=8, rounds=1, training=training, **engine)
    assert history.model.trainable_D.tolist() == [1]
    assert history.rounds[0].metrics == {"loss": 4.5, "dice[0 of 2]": 0.5}
    assert foedus.current_parameters() == {}


def test_dp_sgd_and_private_evaluation_see_the_parameters():
    history = foedus.simulate(
        {"a": TORCH},
        rounds=1,
        training={"steps": 1, "batch_size": 8, "learning_rate": 0.25, "parameters": {"target": 4, "size": 8}},
        privacy={"unit": "example", "clip_norm": 5, "noise_multiplier": 0.001},
        evaluation={"privacy": {"bounds": {"loss": [0, 8]}, "noise_multiplier": 0.001}},
    )
    assert history.rounds[0].metrics["loss"] == pytest.approx(4.5, abs=0.05)


def simulate_sklearn(estimator, **parameters):
    x = np.random.default_rng(0).normal(size=(40, 2))
    task = foedus.sklearn_task(name="line", estimator=estimator, num_features=2, data=lambda: (x, x.sum(1)))
    return foedus.simulate({"a": task}, rounds=1, training={"epochs": 2, "parameters": parameters}).model.trainable_D


def test_parameters_override_those_of_an_estimator(caplog):
    overridden_D = simulate_sklearn(SGDRegressor(), alpha=0.5, penalty="l1", alpah=1)
    np.testing.assert_array_equal(overridden_D, simulate_sklearn(SGDRegressor(alpha=0.5, penalty="l1")))
    assert not np.allclose(overridden_D, simulate_sklearn(SGDRegressor()))
    assert "no parameters alpah" in caplog.text
    for name, value in (("eta0", 1.0), ("penalty", "l3")):
        with pytest.raises(ConfigError, match=name):
            simulate_sklearn(SGDRegressor(), **{name: value})


def reporting(count, **metrics):
    return foedus.ArrayTask(
        name="toy",
        initial=lambda _: {"w": np.zeros(1)},
        train=lambda arrays, _: (arrays, count, metrics),
        evaluate=lambda _: (count, metrics),
    )


@pytest.mark.parametrize("engine", ["untimed", "virtual"])
def test_sites_with_different_classes_are_not_mixed_up(engine):
    tasks = {
        "a": reporting(10, f1=[0.1, 0.2, 0.3], auc=np.nan, round=7),
        "b": reporting(10, f1=[0.5, 0.9], auc=0.6, round=7),
        "c": reporting(30, f1=[0.5, 0.6, 0.7], auc=0.8, round=7),
    }
    history = foedus.simulate(tasks, rounds=2, training={"epochs": 1}, evaluation={"metric": "auc"}, **ENGINES[engine])
    row = history.frame().iloc[-1]
    assert row[["round", "metrics/round", "auc", "f1[1 of 3]", "f1[1 of 2]"]].tolist() == pytest.approx(
        [2, 7, 0.75, 0.5, 0.9]
    )
    (notice,) = (notice for notice in history.notices if notice.code == "metric_incomplete")
    assert ("'auc' is missing at a" in notice.text, notice.round, notice.num_rounds) == (True, 1, 2)
