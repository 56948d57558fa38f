"""Under ``vmap``, ``cross_entropy`` and ``nll_loss`` give each example the loss and the gradient that it gets alone."""

from functools import partial

import pytest
import torch
from foedus.client_sdk.dpsgd.vmap.group import open_group
from foedus.client_sdk.dpsgd.vmap.operations import MappedOperations
from torch.nn.functional import cross_entropy, nll_loss

LABELS = torch.tensor([[0, 1, 2], [2, -100, 1], [-100, -100, -100], [1, 1, 1]])


@pytest.mark.parametrize("reduction", ["none", "sum", "mean"])
@pytest.mark.parametrize("loss", [cross_entropy, nll_loss, partial(cross_entropy, label_smoothing=0.1)])
def test_each_example_gets_its_own_loss_and_gradient(loss, reduction):
    scores = torch.randn(4, 3, 3)
    scores[3, 0] = torch.nan
    scores.requires_grad_()

    def compute(batch):
        with MappedOperations(group):
            return loss(*batch, reduction=reduction)

    with open_group(4) as group:
        found = group.map(compute, (scores, LABELS))
    expected = torch.stack([loss(*example, reduction=reduction) for example in zip(scores, LABELS, strict=True)])
    torch.testing.assert_close(found, expected, equal_nan=True)
    gradients = [torch.autograd.grad(values.sum(), scores)[0][[0, 1, 3]] for values in (found, expected)]
    torch.testing.assert_close(*gradients, equal_nan=True)
