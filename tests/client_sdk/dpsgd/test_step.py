"""The DP-SGD step in the local training loop: sampling, clipping, noise, normalisation, reporting and validation."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
import torch
from foedus.client_sdk.dpsgd.loading.sampling import PoissonSampler
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.losses import RegressionLoss
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from foedus.privacy.accounting.accountant import epsilon
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

NUM, FEATURES = 40, 4
LITTLE = 1e-6  # a noise multiplier too small to see


def examples() -> TensorDataset:
    draw = torch.Generator().manual_seed(0)
    return TensorDataset(torch.randn(NUM, FEATURES, generator=draw), torch.randn(NUM, 1, generator=draw))


def squares(model: nn.Module, batch: list[Tensor]) -> Tensor:
    return mse_loss(model(batch[0]), batch[1])


def task(**changes) -> TorchTask:
    values = {"name": "t", "model": lambda: nn.Linear(FEATURES, 1), "loss": squares, "train_data": examples} | changes
    return TorchTask(**values)


def job(privacy: dict | None = None, training: LocalTraining | None = None, **changes) -> TrainingJob:
    training = training or LocalTraining(steps=1, batch_size=NUM, learning_rate=1.0)
    values = {"run": "r", "round": 1, "site": "s", "seed": 3, "training": training}
    return TrainingJob(
        privacy=ExamplePrivacy.model_validate({"noise_multiplier": LITTLE, "clip_norm": 0.5} | (privacy or {})),
        **(values | changes),
    )


def moved(work: TorchTask, order: TrainingJob) -> np.ndarray:
    received = work.initial(1)
    return train_model(work, received, order).model.trainable_D - received.trainable_D


def clipped_by_hand(work: TorchTask, clip_norm: float) -> np.ndarray:
    """One record at a time, by autograd: minus the sum of clipped gradients, over the public batch."""
    module, data = work.fresh(), examples()
    received = work.initial(1)
    with torch.no_grad():
        start = 0
        for parameter in module.parameters():
            end = start + parameter.numel()
            parameter.copy_(torch.from_numpy(received.trainable_D[start:end]).reshape(parameter.shape))
            start = end
    total = torch.zeros(start)
    for x, y in data:
        grads = torch.autograd.grad(squares(module, [x[None], y[None]]), list(module.parameters()))
        flat = torch.cat([grad.flatten() for grad in grads])
        total += flat * min(1.0, clip_norm / float(flat.norm()))
    return (-total / NUM).numpy()


@pytest.mark.parametrize("at_once", [None, 7])
def test_a_step_is_the_sum_of_clipped_gradients_over_the_public_batch(at_once: int | None) -> None:
    work = task(examples_at_once=at_once, example_losses=RegressionLoss().per_example)
    assert np.allclose(moved(work, job()), clipped_by_hand(work, 0.5), atol=1e-6)


def test_noise_has_its_deviation_over_the_public_batch_and_is_new_each_time() -> None:
    wide = task(example_losses=lambda model, batch: 0 * model(batch[0])[:, 0])
    order = job({"noise_multiplier": 3.0, "clip_norm": 2.0})
    draws = np.concatenate([moved(wide, order) for _ in range(120)])
    assert draws.std() == pytest.approx(3.0 * 2.0 / NUM, rel=0.15)
    assert len(np.unique(draws)) == len(draws)


def test_ever_so_few_examples_drawn_are_divided_by_the_same_number() -> None:
    """Dividing by how many were drawn (opacus#420) would tell it, and give small samples more weight."""
    alone = task(loss=lambda model, batch: model(batch[0] * 0).mean())  # every gradient is (0, …, 0, 1)
    order = job({"clip_norm": 1.0}, LocalTraining(steps=60, batch_size=10, learning_rate=1.0))
    total = -float(moved(alone, order)[-1]) * 10  # how many were drawn in all steps
    assert total == pytest.approx(round(total), abs=1e-2)
    assert abs(total - 600) < 6 * math.sqrt(60 * NUM * 0.25 * 0.75)


def test_a_step_that_drew_nobody_is_taken_with_its_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where it is left out (opacus#161), the number of steps tells who was drawn."""
    monkeypatch.setattr(PoissonSampler, "draw", lambda self: np.arange(0))
    steps: list[int] = []
    order = job({"noise_multiplier": 1.0}, LocalTraining(steps=3, batch_size=2), report=steps.append)
    assert np.abs(moved(task(), order)).min() > 0
    assert [step for step in steps if step] == [1, 2, 3]


def test_the_optimizer_and_the_proximal_term_know_the_noised_gradient_alone() -> None:
    still = task(loss=lambda model, batch: 0 * squares(model, batch))
    training = LocalTraining(steps=30, batch_size=NUM, learning_rate=0.1, proximal_mu=1.0)
    pulled = moved(still, job({"noise_multiplier": 1.0}, training))
    free = moved(still, job({"noise_multiplier": 1.0}, training.model_copy(update={"proximal_mu": 0.0})))
    assert np.abs(pulled).mean() < np.abs(free).mean() * 3
    assert np.isfinite(pulled).all()


@pytest.mark.sample("0.1")
@pytest.mark.parametrize("start", [0.1, 10.0])
def test_the_adaptive_bound_finds_the_norms(start: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """With all norms 1 it ends near 1, from above and from below (flower#5905 runs to nought)."""
    bounds = []
    monkeypatch.setattr(DpSgd, "clip_norm", lambda self: bounds.append(self._mechanism.clip_norm) or bounds[-1])
    ones = task(loss=lambda model, batch: model(batch[0] * 0).mean())
    order = job(
        {"noise_multiplier": 0.5, "clip_norm": start, "clipping": "adaptive"},
        LocalTraining(steps=60, batch_size=NUM, learning_rate=1e-3),
    )
    moved(ones, order)
    assert 0.7 < np.exp(np.mean(np.log(bounds[-10:]))) < 1.4


def test_the_bound_asked_for_is_the_bound() -> None:
    """A step with one long gradient moves by the clip norm (opacus#664 clipped at 1 whatever was asked)."""
    steep = task(loss=lambda model, batch: 5 * model(batch[0] * 0).mean(), train_data=lambda: [examples()[0]])
    order = job({"clip_norm": 0.1}, LocalTraining(steps=1, batch_size=1, learning_rate=1.0))
    assert np.linalg.norm(moved(steep, order)) == pytest.approx(0.1, rel=1e-4)


def test_every_weight_that_trains_is_noised_and_no_other_moves() -> None:
    def half_frozen() -> nn.Module:
        model = nn.Sequential(nn.Linear(FEATURES, 3), nn.Linear(3, 1))
        model[0].weight.requires_grad_(False)
        return model

    change = moved(task(model=half_frozen), job({"noise_multiplier": 1e6}))
    assert len(change) == 3 + 3 + 1
    assert np.abs(change).min() > 1.0


def test_sampling_is_the_plan_s_and_nothing_guesses_it() -> None:
    """Of 64 examples at batches of 40 each is drawn with 0.625, not 1 / len(loader) = 1 (opacus#813)."""
    sized = task(train_data=lambda: [[*examples()[0]] for _ in range(64)])
    assert sized.private_terms(job(training=LocalTraining(epochs=1, batch_size=40))).sampling_probability == 0.625
    assert sized.private_terms(job(training=LocalTraining(steps=1, batch_size=400))).sampling_probability == 1.0


def test_no_loss_is_told() -> None:
    received = task().initial(1)
    result = train_model(task(), received, job())
    assert result.metrics == {}
    assert result.num_examples == NUM


def test_a_target_is_met_over_all_rounds_of_the_run() -> None:
    order = job({"noise_multiplier": None, "target_epsilon": 2.0}, LocalTraining(steps=5, batch_size=8), rounds=10)
    terms = task().private_terms(order)
    assert terms.sampling_probability == 8 / NUM
    assert 1.9 < epsilon(terms.events * 10, 1e-5) <= 2.0


def test_a_resumed_round_draws_new_noise(tmp_path: Path) -> None:
    """The checkpoint holds neither samples nor noise, so two that go on from it differ."""
    done = []
    order = job(
        {"noise_multiplier": 1.0},
        LocalTraining(steps=6, batch_size=10),
        checkpoints=tmp_path,
        report=lambda steps: done.append(steps) if steps < 4 else 1 / 0,
    )
    work = task(checkpoint_seconds=0.0)
    with pytest.raises(ZeroDivisionError):
        moved(work, order)
    (kept,) = tmp_path.iterdir()
    saved = kept.read_bytes()
    ends = []
    for _ in range(2):
        kept.write_bytes(saved)
        steps: list[int] = []
        ends.append(
            moved(work, job({"noise_multiplier": 1.0}, order.training, checkpoints=tmp_path, report=steps.append))
        )
        assert min(filter(None, steps)) > 1  # 0 is reported while the data is read
    assert not np.array_equal(*ends)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"model": lambda: nn.BatchNorm1d(FEATURES, track_running_stats=False)}, "without running statistics"),
        ({"loss": lambda model, batch: model(batch[0]) * batch[0]}, "is not one number"),
        ({"example_losses": squares}, "not one number for each example"),
        ({"train_function": lambda model, data, job: (1, {})}, "has a custom train_function"),
        ({"train_data": list}, "no examples"),
    ],
)
def test_what_would_silently_be_wrong_is_refused(changes: dict, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        moved(task(**changes), job())
