"""DP-SGD moves an embedding's padding row only if autograd gives it a gradient."""

import numpy as np
import pytest
import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

ROWS, PAD = 12, 9  # no synthetic example has such a large code
CODES = torch.tensor([[11, 2, PAD], [3, PAD, PAD], [11, 10, 1], [4, 0, PAD]])
LABELS = torch.tensor([0, 1, 2, 3])


class Codes(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(ROWS, 4, padding_idx=PAD), nn.Linear(4, ROWS)

    def forward(self, x):
        return self.head(self.table(x).sum(1))


class Bag(Codes):
    def __init__(self):
        super().__init__()
        self.table = nn.EmbeddingBag(ROWS, 4, padding_idx=PAD - ROWS)

    def forward(self, x):
        return self.head(self.table(x))


class Pretrained(Codes):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding.from_pretrained(torch.randn(ROWS, 4), freeze=False, padding_idx=PAD)


class Penalised(Codes):
    def forward(self, x):
        penalty = sum((one**2).sum() + one.abs().sum() + one.norm() for one in self.parameters())
        return super().forward(x.to(self.table.weight.device)) * penalty / 100


class Validating(Codes):
    def forward(self, x):
        assert x.max() >= PAD
        return super().forward(x)


class RareLayer(Codes):
    def __init__(self):
        super().__init__()
        self.rare = nn.Linear(ROWS, ROWS)

    def forward(self, x):
        scores = super().forward(x)
        return self.rare(scores) if x.max() > 10 else scores


class Tied(Codes):
    def __init__(self):
        super().__init__()
        self.head.weight = self.table.weight


class Functional(Codes):
    def forward(self, x):
        return super().forward(x) + self.table(x).sum(1) @ self.table.weight.T


class Unpadded(Codes):
    def forward(self, x):
        return self.head(functional.embedding(x, self.table.weight).sum(1))


class RarelyFunctional(Codes):
    def forward(self, x):
        if x.max() > 10:
            return functional.linear(self.table(x).sum(1), self.table.weight)
        return super().forward(x)


def losses(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1], reduction="none")


def make_task(model, codes=CODES, **keys):
    data = TensorDataset(codes, LABELS)
    return TorchTask(name="t", model=model, loss=lambda *args: losses(*args).mean(), train_data=lambda: data, **keys)


def find_unchanged(task):
    training = LocalTraining(steps=2, batch_size=4, optimizer="adam", learning_rate=0.1)
    privacy = ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0)
    job, initial = TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy), task.initial(0)
    trained = train_model(task, initial, job).model.arrays()
    return [(name, *at) for name, values in initial.arrays().items() for at in np.argwhere(trained[name] == values)]


@pytest.mark.parametrize("example_losses", [pytest.param(None, marks=pytest.mark.slow), losses])
@pytest.mark.parametrize("model", [Codes, Bag, Pretrained, Penalised, Validating, RareLayer])
def test_only_the_padding_row_keeps_its_values(model, example_losses):
    module = model()
    losses(module, (CODES, LABELS)).sum().backward()
    assert not module.table.weight.grad[PAD].any()
    unchanged = find_unchanged(make_task(model, example_losses=example_losses))
    assert unchanged == [("table.weight", PAD, column) for column in range(4)]


@pytest.mark.parametrize("model", [Tied, Functional, Unpadded, RarelyFunctional])
def test_a_padding_row_with_a_gradient_is_trained(model):
    module = model()
    losses(module, (CODES, LABELS)).sum().backward()
    assert module.table.weight.grad[PAD].any()
    assert not find_unchanged(make_task(model))


class HiddenUse(Codes):
    def forward(self, x):
        if x.max() > 10:
            return self.table(x).sum(1) @ next(self.parameters()).T
        return super().forward(x)


def test_a_gradient_that_the_trial_misses_does_not_leave_the_site():
    with_gradient = find_unchanged(make_task(HiddenUse))
    assert len(with_gradient) == 4
    assert with_gradient == find_unchanged(make_task(HiddenUse, CODES.clamp(max=10)))
