"""The kernels of large matrix products, and factors in bfloat16."""

import pytest
import torch
from foedus.client_sdk.dpsgd.gradients import products
from foedus.client_sdk.dpsgd.gradients.factored import LinearGradient
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound, clip_and_sum
from torch import nn


@pytest.mark.skipif(not hasattr(torch.ops.mkldnn, "_linear_pointwise"), reason="needs oneDNN")
@pytest.mark.parametrize("layout", ["plain", "transposed", "strided"])
def test_onednn_gives_the_product_for_any_layout(monkeypatch, layout):
    def arrange(*shape):
        values = torch.randn(*shape, 2)[..., 0]
        return {"plain": values.contiguous(), "transposed": values.t().contiguous().t(), "strided": values}[layout]

    monkeypatch.setattr(products, "_prefers_onednn", lambda: True)
    rows, weight, bias = arrange(130, 260), arrange(260, 270), arrange(270)
    expected = rows.double() @ weight.double() + bias
    torch.testing.assert_close(products.multiply_rows(rows, weight, bias), expected.float(), atol=1e-3, rtol=0)


def clip(gradient, clip_norm):
    weight = nn.Parameter(torch.zeros(gradient.grad_BTO.shape[2], gradient.input_BTI.shape[2]))
    return clip_and_sum({"weight": weight}, {"weight": gradient}, len(gradient.input_BTI), ClipBound(clip_norm))


@pytest.mark.parametrize(("positions", "inputs", "outputs"), [(1, 40, 50), (6, 40, 50), (6, 50, 40)])
def test_factors_in_bfloat16_give_the_sum_of_their_exact_products(positions, inputs, outputs):
    factors = [torch.randn(5, positions, width).bfloat16() for width in (inputs, outputs)]
    exact = factors[1].double().mT @ factors[0].double()
    norms = exact.flatten(1).norm(dim=1)
    clipped = clip(LinearGradient(*factors), 1.0)
    torch.testing.assert_close(clipped.norms_B.double(), norms, atol=0, rtol=1e-4)
    torch.testing.assert_close(
        clipped.sums["weight"].double(), (exact / norms[:, None, None]).sum(0), atol=5e-6, rtol=0
    )


@pytest.mark.parametrize("seed", range(5))
def test_terms_that_cancel_in_bfloat16_stay_within_the_clip_norm(seed):
    """Rounding the scaled backprops would leave an error of several percent of the clip norm."""
    torch.manual_seed(seed)
    grad, values = torch.randint(64, 128, (1, 2, 60)).float(), torch.randn(1, 1, 80).expand(1, 3, 80)
    grad = torch.cat([grad, 3 * torch.randn(1, 1, 60).sign() - grad.sum(1, keepdim=True)], 1)
    gradient = LinearGradient(values.bfloat16(), grad.bfloat16())
    exact = gradient.grad_BTO[0].double().T @ gradient.input_BTI[0].double()
    clipped = clip(gradient, 0.7)
    assert clipped.sums["weight"].norm() <= 0.7 * (1 + 1e-3)
    assert (clipped.sums["weight"] - 0.7 * exact / clipped.norms_B).norm() < 1e-3
