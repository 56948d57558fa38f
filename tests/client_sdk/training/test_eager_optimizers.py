"""The plan's optimizers equal those of PyTorch, and a private study does not import its compiler."""

import subprocess
import sys

import pytest
import torch
from foedus.client_sdk.training import eager_optimizers

STUDY = """
import sys, foedus, torch
data = [(x, int(x.sum() > 0)) for x in torch.randn(300, 4)]
task = foedus.TorchTask(
    name="imports",
    model=lambda: torch.nn.Linear(4, 2),
    loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
    train_data=lambda: data[:200],
    test_data=lambda: data[200:],
)
foedus.simulate(task, sites=2, rounds=2, privacy={"target_epsilon": 8})
print(sorted({"torch._dynamo", "sympy"} & set(sys.modules)))
"""


def train(kind, **options):
    """Return the weights after four steps, with a new optimizer from the saved state before each."""
    weights, state = torch.nn.Parameter(torch.linspace(-1, 1, 5)), None
    for _ in range(4):
        optimizer = kind([weights], 0.1, weight_decay=0.01, **options)
        if state is not None:
            optimizer.load_state_dict(state)
        optimizer.zero_grad()
        (weights.sin() ** 2).sum().backward()
        optimizer.step()
        state = optimizer.state_dict()
    return weights.tolist(), type(optimizer).__name__, state["param_groups"]


@pytest.mark.parametrize(("name", "options"), [("SGD", {"momentum": 0.9}), ("Adam", {}), ("AdamW", {})])
def test_steps_and_saved_state_equal_those_of_pytorch(name, options):
    assert train(getattr(eager_optimizers, name), **options) == train(getattr(torch.optim, name), **options)


@pytest.mark.middle
@pytest.mark.no_fork
def test_a_private_study_imports_neither_dynamo_nor_sympy():
    output = subprocess.run([sys.executable, "-c", STUDY], capture_output=True, text=True, check=True).stdout
    assert output.splitlines()[-1] == "[]"
