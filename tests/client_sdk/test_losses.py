"""The built-in losses against PyTorch's, applied to one example at a time."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from foedus.client_sdk import losses
from foedus.errors import ConfigError
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss

WEIGHTS = torch.tensor([1.0, 2.0, 5.0])
TOKENS = [[0, 2, -100], [1, 1, 2]]


@pytest.mark.parametrize(
    ("loss", "shape", "targets", "expected"),
    [
        (losses.ClassificationLoss(WEIGHTS), (3,), [0, 2], lambda x, y: WEIGHTS[y] * cross_entropy(x, y)),
        (losses.ClassificationLoss(label_smoothing=0.1), (3,), [0, 2], partial(cross_entropy, label_smoothing=0.1)),
        (losses.ClassificationLoss(), (3, 2), [[0, 1], [2, 2]], lambda x, y: cross_entropy(x.T, y)),
        (losses.BinaryLoss(), (1,), [0, 1], lambda x, y: binary_cross_entropy_with_logits(x[0], y.float())),
        (losses.BinaryLoss(WEIGHTS), (3,), [[0.0, 1, 1], [1, 0, 0]], nn.BCEWithLogitsLoss(pos_weight=WEIGHTS)),
        (losses.RegressionLoss(), (1,), [0.5, 40.0], lambda x, y: mse_loss(x[0], y)),
        (losses.TokenClassificationLoss(), (3, 4), TOKENS, cross_entropy),
        (losses.CausalLMLoss(), (3, 4), TOKENS, lambda x, y: cross_entropy(x[:-1], y[1:])),
        (losses.CausalLMLoss(), (2, 4), [[1, -100]] * 2, lambda x, y: torch.tensor(0.0)),
    ],
)
def test_per_example_losses_match_pytorch(loss, shape, targets, expected):
    outputs, targets = torch.randn(2, *shape, generator=torch.Generator().manual_seed(0)), torch.tensor(targets)
    wanted = torch.stack([expected(x, y) for x, y in zip(outputs, targets, strict=True)])
    torch.testing.assert_close(loss.per_example(nn.Identity(), (outputs, targets)), wanted)
    mean = loss(lambda x: SimpleNamespace(logits=x), {"x": outputs, "labels": targets})
    torch.testing.assert_close(mean, wanted.mean())


@pytest.mark.parametrize(
    ("batch", "message"),
    [({"x": 1}, "no targets"), (("text", 1), "returned a str"), ((torch.ones(2, 2), torch.ones(2)), "shape")],
)
def test_malformed_batches_are_refused(batch, message):
    with pytest.raises(ConfigError, match=message):
        losses.RegressionLoss()(nn.Identity(), batch)
