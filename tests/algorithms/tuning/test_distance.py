"""All sites move the same distance in a round, and the server adds momentum."""

import numpy as np
import pytest
import torch
from foedus import TorchTask
from foedus.algorithms.tuning.distance import accelerate, choose_distance, choose_site_steps, fit_stride
from foedus.algorithms.tuning.length import compute_noise_gain
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from opt_outs import PLAIN

SETTINGS = np.r_[1.0, 0.1, 1.0, 0.1, np.zeros(4)].astype(np.float32)  # two clip norms and steps, and a centre


def train_round(num_records, distance, untuned=()):
    """The gradient of the bias is 0.5 for every record."""
    values = PLAIN | {"name": "t", "task": "t", "rounds": 6, "aggregator": {"name": "robust"}}
    values |= {"privacy": {"target_epsilon": 8}, "training": {"schedule": "constant", "batch_size": 10_000}}
    plan = resolve(Plan.model_validate(values), 5).plan
    task = TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(4, 1),
        loss=lambda model, batch: 0.5 * model(batch[0]).mean(),
        example_losses=lambda model, batch: 0.5 * model(batch[0])[:, 0],
        train_data=lambda: torch.utils.data.TensorDataset(torch.randn(num_records, 4)),
    )
    settings = {"training": plan.training, "privacy": plan.privacy.without_tuned(*untuned), "algorithm": plan.algorithm}
    broadcast = {"settings": SETTINGS, "distance": np.array([distance], np.float32)}
    job = TrainingJob(run="r", round=4, rounds=6, site="s", seed=0, broadcast=broadcast, **settings)
    received = task.initial(0)
    result = train_model(task, received, job)
    return result, float(received.trainable_D[-1] - result.model.trainable_D[-1])


@pytest.mark.parametrize("distance", [6, 12])
def test_a_site_with_twice_the_steps_moves_as_far_and_counts_by_its_size(distance):
    small, small_move = train_round(600, distance)
    large, large_move = train_round(1200, distance)
    assert (small.num_steps, large.num_steps) == (6, 12)
    assert [small_move, large_move] == pytest.approx([distance * 0.1 * 0.5] * 2, rel=0.13)
    assert large.update_D[-1] / small.update_D[-1] == pytest.approx(2, rel=0.15)


@pytest.mark.parametrize("distance", [-1, 0, 1e30])
def test_no_distance_changes_the_charged_steps(distance):
    result, move = train_round(600, distance)
    assert result.num_steps == 6
    assert 0.04 < move < 1


@pytest.mark.parametrize("untuned", [(), ("steps",), ("steps", "distance")])
def test_no_distance_changes_the_reported_noise(untuned):
    short, long = (train_round(600, distance, untuned)[0].extras["noise"] for distance in (4, 7))
    assert short.tolist() == long.tolist()


@pytest.mark.parametrize(("distance", "steps"), [(2, 8), (8, 8), (20, 8), (100, 24)])
def test_a_stride_has_the_noise_of_plain_steps_over_the_distance(distance, steps):
    stride = fit_stride(distance, steps, adds_momentum=True)
    weights = torch.zeros(steps, requires_grad=True)
    optimizer = torch.optim.SGD([weights], stride.scale, stride.momentum)
    for impulse in torch.eye(steps):
        weights.grad = impulse
        optimizer.step()
    assert weights.detach().square().mean().sqrt() * steps == pytest.approx(distance)
    assert stride.scale <= 1


def test_the_momentum_equals_that_of_pytorch():
    weights = torch.zeros(3, requires_grad=True)
    optimizer = torch.optim.SGD([weights], 1, 0.75, nesterov=True)
    total, velocity = np.zeros((2, 3), np.float32)
    for update in np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32):
        weights.grad = torch.tensor(-update)
        optimizer.step()
        step, velocity = accelerate(update, velocity, 4)
        total += step
    np.testing.assert_allclose(total, weights.detach(), rtol=1e-5)


@pytest.mark.parametrize("octaves", range(8))
@pytest.mark.parametrize(("steps", "total"), [(1, 30), (2, 30), (4, 100)])
def test_the_distance_grows_with_the_data(octaves, steps, total):
    distance = choose_distance(octaves, steps, 30, adds_momentum=True)
    taken = steps * choose_site_steps(octaves, steps, 30).factor
    stride = fit_stride(steps * distance.local, taken, adds_momentum=True)
    covered = 30 * taken * stride.scale * compute_noise_gain(stride.momentum, taken) * distance.server
    assert round(covered) >= total * 2**octaves


@pytest.mark.parametrize(("forged", "honest"), [(-1e30, 0), (1e30, 7)])
def test_a_forged_size_is_bounded(forged, honest):
    assert choose_distance(forged, 4, 30, adds_momentum=True) == choose_distance(honest, 4, 30, adds_momentum=True)
