"""Per-sample kernel gradients against autograd, for unfolded and for gathered patches."""

import pytest
import torch
from foedus.client_sdk.dpsgd.gradients.convolution import ConvGradient, Convolution
from torch import nn


@pytest.mark.parametrize("size", [3, 45])
@pytest.mark.parametrize(
    ("layer", "shape"),
    [
        (nn.Conv1d(4, 6, 3, padding="same", dilation=2, groups=2), (11,)),
        (nn.Conv2d(1, 16, 8, 2, 2), (28, 28)),
        (nn.Conv2d(16, 32, (4, 3), (2, 1)), (8, 5)),
        (nn.Conv3d(3, 3, 2, padding=(0, 1, 0), groups=3), (3, 4, 5)),
    ],
)
def test_gradients_norms_and_sums_match_autograd(layer, shape, size):
    inputs = torch.randn(size, *shape, layer.in_channels).double().movedim(-1, 1)  # channels last
    grads, factors = torch.randn_like(layer.double()(inputs)), torch.rand(size).double()
    pairs = zip(inputs, grads, strict=True)
    expected = torch.stack([torch.autograd.grad(layer(one), layer.weight, grad)[0] for one, grad in pairs])
    settings = Convolution.of(layer.weight.shape, layer.stride, layer.padding, layer.dilation, layer.groups)
    gradient = ConvGradient(settings, inputs, grads)
    torch.testing.assert_close(gradient.materialise(), expected)
    torch.testing.assert_close(gradient.squared_norms(), expected.flatten(1).square().sum(1))
    torch.testing.assert_close(gradient.weighted_sum(factors), torch.tensordot(factors, expected, 1))
