"""The NumPy network of the robustness benchmark computes the gradients that PyTorch does."""

import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

MODULE = Path(__file__).resolve().parents[2] / "benchmarks" / "support" / "small_network.py"


@pytest.mark.parametrize("clipped", [False, True])
def test_gradients_match_autograd(clipped):
    network, rng = runpy.run_path(str(MODULE))["Network"](12), np.random.default_rng(0)
    model_D, labels_B = network.initial(rng), rng.integers(10, size=8)
    pixels_BP, sampled_B = rng.standard_normal((8, 12), np.float32), np.arange(8) < (6 if clipped else 8)
    module = nn.Sequential(nn.Linear(12, 32), nn.ReLU(), nn.Linear(32, 10))
    nn.utils.vector_to_parameters(torch.from_numpy(model_D), module.parameters())
    expected_D = 0
    for pixels_P, label in zip(pixels_BP[sampled_B], labels_B[sampled_B], strict=True):
        loss = nn.functional.cross_entropy(module(torch.from_numpy(pixels_P)), torch.tensor(label))
        gradient_D = nn.utils.parameters_to_vector(torch.autograd.grad(loss, module.parameters())).numpy()
        expected_D += gradient_D / (max(1, np.linalg.norm(gradient_D)) if clipped else 1)
    found_SD = network.gradients(model_D[None], pixels_BP[None], labels_B[None], sampled_B[None] if clipped else None)
    np.testing.assert_allclose(found_SD[0], expected_D, atol=1e-5)
