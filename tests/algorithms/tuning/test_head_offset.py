"""Round 1 moves the head's bias close to the best constant of an exponential loss, and leaves other losses alone."""

from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.tuning.statistics import RecordGradient, encode_record, estimate_scales
from foedus.models.structure import Layer, Structure
from scipy.stats import weibull_min
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

HEAD = Layer("weight", "bias", 3)
STRUCTURE = Structure(HEAD, (), None, has_frozen_part=False, is_observed=True, is_debiased=True, num_outputs=2)
DAYS = torch.tensor(weibull_min(1.5, scale=400).rvs(1000, random_state=0))


def weibull(outputs, times):
    log_scale, log_shape = outputs.unbind(1)
    return -torch.distributions.Weibull(log_scale.exp(), log_shape.exp()).log_prob(times)


def weibull_hazard(outputs, times):
    log_shape, log_rate = outputs.unbind(1)
    return weibull(torch.stack([-log_rate / log_shape.exp(), log_shape], 1), times)


def differentiate(loss, targets, start=(0.0, 0.0)):
    outputs = torch.tensor(start, dtype=torch.float64).repeat(len(targets), 1).requires_grad_()
    losses = loss(outputs, targets)
    gradients = torch.autograd.grad(losses.sum(), outputs)[0].numpy()
    errors = np.linalg.norm(gradients, axis=1)
    return RecordGradient(losses.detach().numpy(), {"bias": errors, "head": 3 * errors}, {}, {}, bias_O=gradients)


def estimate(records, deviation=0.002):
    mean = encode_record(STRUCTURE, records, initial=True).mean(0)
    return estimate_scales(STRUCTURE, None, np.random.default_rng(0).normal(mean, deviation), deviation)


@pytest.mark.parametrize("unit", [1, 24])
@pytest.mark.parametrize(("loss", "direction"), [(weibull, [1, 0]), (weibull_hazard, [0, -1])])
def test_offset_is_close_to_the_fitted_scale(loss, direction, unit):
    _, _, scale = weibull_min.fit(unit * DAYS.numpy(), floc=0)
    offset = estimate(differentiate(loss, unit * DAYS)).offset_O
    np.testing.assert_allclose(offset, np.log(scale) * np.array(direction), rtol=0.1)


@pytest.mark.parametrize(
    "loss",
    [
        lambda outputs, days: (outputs[:, 0] - days) ** 2,
        lambda outputs, days: 1000 * (outputs[:, 0] - days / 4000) ** 2,
        lambda outputs, days: 100 * functional.cross_entropy(14 * outputs, (days > 400).long(), reduction="none"),
        lambda outputs, days: functional.poisson_nll_loss(outputs[:, 0], days, reduction="none"),
        lambda outputs, days: weibull(outputs + torch.tensor([6.0, 0.4]), days),
    ],
    ids=["squared", "scaled-squared", "temperature", "poisson", "fitted-weibull"],
)
def test_other_losses_get_no_offset(loss):
    assert estimate(differentiate(loss, DAYS), deviation=0.01).offset_O is None


def test_later_rounds_and_runs_without_proposals_get_no_offset():
    records = differentiate(weibull, DAYS)
    without = replace(records, bias_O=None)
    assert estimate(without).offset_O is None
    later = encode_record(STRUCTURE, records, initial=False)
    np.testing.assert_array_equal(later, encode_record(STRUCTURE, without, initial=False))
    assert estimate_scales(STRUCTURE, estimate(records), later.mean(0), 0.002).offset_O is None


def test_offset_stays_within_the_bound_of_its_own_record():
    rng = np.random.default_rng(0)
    values = np.array([0, 1e-300, 0.5, 1, 3, 30, 1e3, 1e4, 1e30, 1e31, 1e308, np.inf, np.nan])
    losses, *gradients = rng.choice(values, (3, 3000)) * rng.choice([-1, 1], (3, 3000))
    errors, shares = rng.choice(values, 3000), rng.choice([0.01, 0.5, 1], 3000)
    inputs, gradients = rng.normal(0, 100, (3000, 3)), np.transpose(gradients)

    def encode(rows):
        norms = {"bias": errors[rows], "head": errors[rows]}
        record = RecordGradient(losses[rows], norms, {}, {HEAD: inputs[rows]}, shares[rows], bias_O=gradients[rows])
        return encode_record(STRUCTURE, record, initial=True)

    batch = encode(slice(None))
    assert np.linalg.norm(batch, axis=1).max() <= 1 + 1e-12
    np.testing.assert_allclose(batch[:200], [encode(row) for row in range(200)], atol=1e-12)


@pytest.mark.parametrize("noise", ["local", "shared"])
def test_first_round_moves_the_bias_of_a_weibull_model(noise):
    def make_site(days):
        data = TensorDataset(torch.randn(len(days), 3), days.float())
        return foedus.TorchTask(
            name="study",
            model=lambda: nn.Linear(3, 2),
            loss=lambda model, batch: weibull(model(batch[0]), batch[1]).mean(),
            train_data=lambda: data,
        )

    sites = {f"site-{index}": make_site(days) for index, days in enumerate(DAYS.chunk(4))}
    plan = {"aggregator": "mean", "protection": "masks"} if noise == "shared" else {}
    model = foedus.simulate(sites, rounds=2, privacy={"target_epsilon": 8.0, "noise": noise}, **plan).model
    assert sites["site-0"].load_module(model).bias[0].item() == pytest.approx(np.log(400), abs=3)
