"""The data and the plan of the programs, and DP-SGD in plain PyTorch, with which they compare their results."""

import foedus
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

SIZE, ROUNDS, STEPS, RATE = 24, 2, 2, 0.5
NUM_PASSES = SIZE * ROUNDS * STEPS
# Every step takes all records and has almost no noise, so plain PyTorch must give the same model.
PLAN = {
    "rounds": ROUNDS,
    "training": {"steps": STEPS, "batch_size": SIZE, "learning_rate": RATE},
    "privacy": {"noise_multiplier": 0.002, "clip_norm": 1.0, "tune": "none"},
}


def draw(seed=0):
    values = torch.randn(SIZE, 6, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(values, (values.sum(1) > 0).long())


def network():
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2))


def encoder():
    """Return frozen layers that are large enough to be cached."""
    return nn.Sequential(nn.Linear(6, 512), nn.Tanh(), nn.Linear(512, 200)).requires_grad_(False)


def frozen_network():
    return nn.Sequential(encoder(), nn.Linear(200, 2))


def loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def task(model=network, loss=loss, data=draw, **options):
    return foedus.TorchTask(name="study", model=model, loss=loss, train_data=data, **options)


def load(model, build):
    return task(build).load_module(model)


def train(module, loss, data, steps=ROUNDS * STEPS, clip_norm=1.0):
    weights = [weight for weight in module.parameters() if weight.requires_grad]
    for _ in range(steps):
        rows = [torch.autograd.grad(loss(module, [x[None], y[None]]), weights) for x, y in data]
        norms = [float(torch.cat([part.flatten() for part in row]).norm()) for row in rows]
        for row, norm in zip(rows, norms, strict=True):
            for weight, part in zip(weights, row, strict=True):
                weight.data -= RATE / len(data) * min(1, clip_norm / norm) * part
    return module


def compare(found, expected):
    for name, weight in expected.named_parameters():
        if weight.requires_grad:
            torch.testing.assert_close(torch.tensor(found.arrays()[name]), weight.detach(), atol=2e-3, rtol=0)


def study(task, model=network, loss=loss, data=draw, **keys):
    """Simulate a task, and compare it with the given model and loss. Return the modules before and after training."""
    initial = task.initial(0)
    history = foedus.simulate({"north": task}, model=initial, **PLAN | keys)
    compare(history.model, train(load(initial, model), loss, data()))
    return load(initial, model), load(history.model, model)


def list_losses(module, data=None):
    values, labels = (data or draw()).tensors
    return cross_entropy(module(values), labels, reduction="none").detach()


def require_logged(logged, expected):
    """Require an entry for each row of ``expected``. Trial passes add others."""
    expected = expected.detach().reshape(len(expected), -1)
    rows = torch.cat([torch.as_tensor(entry).detach().reshape(-1, expected.shape[1]) for entry in logged])
    assert rows.isfinite().all()
    distances = (rows[:, None] - expected).abs().amax(2)
    assert (distances.amin(0) < 1e-4).all(), f"{int((distances.amin(0) >= 1e-4).sum())} examples are missing"
