import numpy as np
import pytest
import torch
from foedus.extensions.no_code.network import forward, list_shapes, sum_gradients


def reference(layers, inputs, targets, classifies, clip_norm):
    """Differentiate and clip one row at a time with autograd."""
    weights = [torch.tensor(layer, requires_grad=True) for layer in layers]
    total = [np.zeros_like(layer) for layer in layers]
    for row, target in zip(torch.tensor(inputs), torch.tensor(targets), strict=True):
        for weight in weights:
            row = (row if weight is weights[0] else row.relu()) @ weight[:-1] + weight[-1]
        if not classifies:
            loss = (row[0] - target) ** 2 / 2
        elif len(row) == 1:
            loss = torch.nn.functional.binary_cross_entropy_with_logits(row[0], target)
        else:
            loss = torch.nn.functional.cross_entropy(row, target.long())
        gradients = torch.autograd.grad(loss, weights)
        room, bias = clip_norm or np.inf, gradients[-1][-1].clone()
        if clip_norm:  # the output bias comes first, and the rest is clipped to fit
            largest = (1 if len(row) == 1 else 2**0.5) if classifies else float(bias.norm())
            bias *= min(1, 0.7 * clip_norm / largest)
            room, gradients[-1][-1] = (clip_norm**2 - float(bias.square().sum())) ** 0.5, 0
        factor = min(1, room / max(1e-300, float(torch.cat([one.flatten() for one in gradients]).norm())))
        total = [so_far + factor * one.numpy() for so_far, one in zip(total, gradients, strict=True)]
        if clip_norm:
            total[-1][-1] += bias.numpy()
    return total


@pytest.mark.parametrize("clip_norm", [None, 2.0])
@pytest.mark.parametrize(("widths", "num_classes"), [((4, 1), 0), ((4, 1), 2), ((4, 6, 5, 3), 3), ((4, 6, 1), 0)])
def test_gradients_match_autograd(widths, num_classes, clip_norm):
    rng = np.random.default_rng(0)
    layers, inputs = [rng.normal(size=shape) for shape in list_shapes(widths)], rng.normal(size=(20, 4))
    targets = rng.integers(num_classes, size=20).astype(float) if num_classes else rng.normal(size=20)
    found = sum_gradients(layers, inputs, targets, classifies=num_classes > 0, clip_norm=clip_norm)
    for one, expected in zip(found, reference(layers, inputs, targets, num_classes > 0, clip_norm), strict=True):
        np.testing.assert_allclose(one, expected, atol=1e-9)


@pytest.mark.parametrize("scale", [1.0, 3e38])
def test_no_row_moves_the_sum_by_more_than_the_clip_norm(scale):
    rng = np.random.default_rng(0)
    layers = [scale * rng.uniform(-1, 1, shape) for shape in list_shapes((3, 4, 4, 4, 4, 4, 4, 4, 4, 1))]
    inputs, targets = rng.uniform(-20, 20, (6, 3)), np.array([1e6, -1e6, 0, np.nan, 1, 2])
    whole = sum_gradients(layers, inputs, targets, classifies=False, clip_norm=1.0)
    for row in range(6):
        rest = sum_gradients(
            layers, np.delete(inputs, row, 0), np.delete(targets, row), classifies=False, clip_norm=1.0
        )
        change = np.sqrt(sum(((one - other) ** 2).sum() for one, other in zip(whole, rest, strict=True)))
        assert change <= (1e-12 if row == 3 else 1 + 1e-9)


@pytest.mark.parametrize("widths", [(3, 1), (3, 4, 5)])
@pytest.mark.parametrize("clip_norm", [0.1, 1.0, 5.0])
def test_a_classifier_keeps_the_bound_and_the_gradient_of_its_bias(widths, clip_norm):
    rng = np.random.default_rng(0)
    layers = [3 * rng.normal(size=shape) for shape in list_shapes(widths)]
    ratios = []
    for row, target in zip(rng.normal(0, 3, (50, 1, 3)), rng.integers(2, size=(50, 1)).astype(float), strict=True):
        clipped = sum_gradients(layers, row, target, classifies=True, clip_norm=clip_norm)
        assert np.sqrt(sum((one**2).sum() for one in clipped)) <= clip_norm * (1 + 1e-9)
        if (exact := np.abs(sum_gradients(layers, row, target, classifies=True)[-1][-1]).sum()) > 1e-9:
            ratios.append(np.abs(clipped[-1][-1]).sum() / exact)
    assert len(ratios) > 10
    np.testing.assert_allclose(ratios, ratios[0])  # a rare class keeps its weight


@pytest.mark.parametrize("widths", [(11, 1), (11, 2), (67, 32, 1), (13, 7, 3)])
def test_other_rows_change_no_bit_of_a_rows_outputs(widths):
    random = np.random.default_rng(0)
    layers = [random.normal(size=shape) for shape in list_shapes(widths)]
    inputs = random.normal(size=(40, widths[0]))
    together = forward(layers, inputs)[-1]
    for start, end in ((0, 1), (1, 2), (1, 8), (3, 40), (6, 39)):
        assert forward(layers, inputs[start:end].copy())[-1].tobytes() == together[start:end].tobytes()
