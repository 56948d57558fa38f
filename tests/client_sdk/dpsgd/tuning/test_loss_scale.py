"""The automatic settings follow a loss that changes its scale, and keep those of a classifier."""

from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.tuning import algorithm
from foedus.algorithms.tuning.statistics import RecordGradient, encode_record, estimate_scales
from foedus.models.structure import Layer, Structure
from torch import nn
from torch.utils.data import TensorDataset

LINEAR = Structure(Layer("weight", "bias", 3), (), None, has_frozen_part=False, is_observed=True)
HEADLESS = Structure(None, ("weight",), None, has_frozen_part=False, is_observed=True)
NORMAL = np.random.default_rng(0).normal(size=1000)
IS_RARE = np.arange(1000) < 30


def follow(*measurements, structure=LINEAR, deviation=0.005):
    """Return the norms after measurements of the records' losses and errors."""
    scales, rng = None, np.random.default_rng(1)
    for losses, errors in measurements:
        norms = {"bias": errors, "head": 3 * errors} if structure.head else {"body": errors}
        rows = encode_record(structure, RecordGradient(losses, norms, {}, {}), initial=scales is None)
        assert np.linalg.norm(rows, axis=1).max() <= 1 + 1e-12
        scales = estimate_scales(structure, scales, rng.normal(rows.mean(0), deviation), deviation)
    return scales.norms


def squared(residuals):
    return residuals**2, 2 * np.abs(residuals)


def logistic(logits, factor=1.0):
    margins = np.where(IS_RARE, logits, -logits)
    return factor * np.logaddexp(0, -margins), factor / (1 + np.exp(margins))


@pytest.mark.parametrize("unit", [1, 1000])
def test_squared_error_keeps_its_learning_rate_while_the_clip_norm_falls(unit):
    norms = follow(squared(unit * (130 + 15 * NORMAL)), squared(unit * 5 * NORMAL))
    assert norms["error"] == pytest.approx(unit * 2 * 10, rel=0.3)  # twice the typical gradient
    assert norms["loss"] / norms["error"] ** 2 == pytest.approx(1 / 4, rel=0.1)


def test_run_of_an_earlier_release_keeps_its_first_units():
    norms = follow(squared(130 + NORMAL), squared(NORMAL), structure=replace(LINEAR, is_observed=False))
    assert (norms["error"], norms["loss"]) == pytest.approx((260, 130**2), rel=0.05)


def test_units_do_not_grow_with_a_diverging_loss():
    norms = follow(squared(10 + 0.1 * NORMAL), squared(1000 * NORMAL))
    assert (norms["error"], norms["loss"]) == pytest.approx((20, 100), rel=0.05)


@pytest.mark.parametrize("factor", [0.01, 1, 100])
def test_well_predicted_majority_does_not_lower_the_clip_norm(factor):
    measurements = logistic(0.05 * NORMAL, factor), logistic(NORMAL - 7, factor)
    norms = follow(*measurements)
    assert (norms["error"], norms["loss"]) == pytest.approx((factor / 2, factor * np.log(2)), rel=0.1)
    assert follow(*measurements, structure=HEADLESS)["body"] > 0.45 * min(factor, 1)


def test_temperature_is_not_taken_for_an_exponential_term():
    (losses, errors), (later_losses, later_errors) = logistic(0.05 * NORMAL), logistic(NORMAL - 7)
    assert follow((losses, 14 * errors), (later_losses, 14 * later_errors))["error"] == pytest.approx(7, rel=0.1)


def test_classifier_of_many_classes_keeps_its_units():
    ones = np.ones(1000)
    norms = follow((np.log(100) * ones, ones), (0.01 * ones, 0.012 * ones))
    assert (norms["error"], norms["loss"]) == pytest.approx((1, np.log(100)), rel=0.05)


def test_units_are_those_of_the_costs_if_most_records_have_none():
    costs = 1000.0 * (np.arange(1000) < 200)
    assert follow(squared(costs + 0.2), squared(costs + 10))["error"] == pytest.approx(2000, rel=0.2)


def test_extreme_records_stay_within_the_bound():
    values = np.array([0, 1e-320, 1, -1, 1e308, np.inf, np.nan])
    grid = np.repeat(values, 7), np.tile(np.abs(values) / 4, 7)
    assert np.isfinite([*follow(grid, grid).values()]).all()


def train(model, losses, draw, sizes=(600, 400, 250, 150), **keys):
    torch.manual_seed(0)
    tasks = {
        f"site-{size}": foedus.TorchTask(
            name="study",
            model=model,
            loss=lambda *both: losses(*both).mean(),
            example_losses=losses,
            train_data=lambda data=data: data,
        )
        for size, data in [(size, TensorDataset(*draw(size))) for size in sizes]
    }
    plan = {"protection": "auto", "aggregator": {"name": "robust"}, "privacy": {"target_epsilon": 8.0}}
    return (
        tasks["site-600"].load_module(foedus.simulate(tasks, rounds="auto", **plan | keys).model).requires_grad_(False)
    )


@pytest.mark.slow
def test_weibull_model_in_months_recovers_its_coefficients():
    def draw(count):
        x = torch.randn(count, 4)
        death = 24 * (0.7 * x[:, 0]).exp() * torch.empty(count).exponential_() ** (1 / 1.5)
        return x, death.clamp(max=60).log(), (death < 60).float()

    def losses(model, batch):
        x, log_times, events = batch
        log_scale, log_shape = model(x).unbind(1)
        z = log_shape.exp() * (log_times - log_scale)
        return z.exp() - events * (log_shape + z - log_times)

    model = train(lambda: nn.Linear(4, 2), losses, draw)
    np.testing.assert_allclose(model.weight[0], [0.7, 0, 0, 0], atol=0.2)
    assert float(model.bias[0].exp()) == pytest.approx(24, rel=0.3)


@pytest.mark.slow
def test_shared_noise_leaves_a_padding_row_at_zero():
    def draw(count):
        codes = torch.randint(1, 5, (count, 1))
        return nn.functional.pad(codes, (0, 30)), codes[:, 0] % 2

    def losses(model, batch):
        return nn.functional.cross_entropy(model[1](model[0](batch[0]).sum(1)), batch[1], reduction="none")

    model = train(
        lambda: nn.Sequential(nn.Embedding(5, 8, padding_idx=0), nn.Linear(8, 2)),
        losses,
        draw,
        (600, 400, 300, 250, 150),
        aggregator={"name": "mean"},
        privacy={"target_epsilon": 8.0, "noise": "shared"},
    )
    assert model[0].weight[0].norm() < 1e-9
    assert losses(model, draw(100)).mean() < 0.3


def test_simulated_server_knows_that_a_model_is_pretrained(monkeypatch):
    seen, choose = [], algorithm.choose_settings
    monkeypatch.setattr(algorithm, "choose_settings", lambda *args: seen.append(args[0]) or choose(*args))
    task = foedus.TorchTask(
        name="study",
        model=lambda: nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1)),
        loss=lambda model, batch: model(batch).square().mean(),
        train_data=lambda: list(torch.ones(4, 2)),
    )
    foedus.simulate({"north": task}, rounds=2, privacy={"target_epsilon": 1.0}, evaluation={"every": 0})
    assert [structure.has_frozen_part for structure in seen] == [True]
