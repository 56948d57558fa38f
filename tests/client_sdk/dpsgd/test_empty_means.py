"""A loss term that averages over no element adds nothing, and the example's other terms count."""

import math

import pytest
import torch
from foedus import TorchTask
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

X = torch.randn(2, 4, generator=torch.Generator().manual_seed(0))


def divide(out, mask):
    return (out[:, 0] * mask).sum() / mask.sum()


def in_place(out, mask):
    total, term = torch.zeros(()), (out[:, 0] * mask).sum()
    term /= mask.sum()
    total += term
    return total


TERMS = {
    "quotient": divide,
    "python-count": lambda out, mask: out[mask].sum() / int(mask.sum()),
    "by-column": lambda out, mask: ((out * mask[:, None]).sum(0) / mask[:, None].expand(-1, 3).sum(0)).mean(),
    "selection": lambda out, mask: out[mask].mean(),
    "mse": lambda out, mask: nn.MSELoss()(out[mask], torch.ones_like(out)[mask]),
    "ignored-labels": lambda out, mask: functional.cross_entropy(out, torch.where(mask, 1, -100)),
    "stacked": lambda out, mask: torch.stack([divide(out, mask), sum([out[mask].mean()])]).mean(),
    "in-place": in_place,
    "checkpointed": lambda out, mask: checkpoint(divide, out, mask, use_reentrant=False),
}


def main_term(model, batch):
    return model(batch[0]).square().mean()


def add_term(term):
    return lambda model, batch: main_term(model, batch) + 0.5 * term(model(batch[0]), batch[1])


def assert_like_autograd(loss, reference, is_selected, clipper=SingleExampleClipper):
    torch.manual_seed(0)
    model, batch = nn.Linear(4, 3), (X[:1], torch.tensor([is_selected]))
    losses, expected = Losses(loss, None), reference(model, batch)
    sums = clipper(model)(lambda: losses(model, batch, 1), 1, ClipBound(1e6)).sums
    torch.testing.assert_close(sums["weight"], torch.autograd.grad(expected, model.weight)[0])
    torch.testing.assert_close(losses(model, batch, 1), expected)


@pytest.mark.parametrize("clipper", [SingleExampleClipper, GhostClipper])
@pytest.mark.parametrize("name", TERMS)
def test_only_an_empty_term_is_skipped(name, clipper):
    loss = add_term(TERMS[name])
    assert_like_autograd(loss, main_term, False, clipper)
    assert_like_autograd(loss, loss, True, clipper)


@pytest.mark.parametrize(
    "term",
    [
        lambda out, mask: torch.stack([out[mask].mean(), out.sum()]).nanmean(),
        lambda out, mask: out.sum() if divide(out, mask).isnan() else divide(out, mask),
        lambda out, mask: out[mask].mean().nan_to_num_(3.0),
        lambda out, mask: torch.vmap(lambda row, count: row.sum() / count)(out, mask + 2.0).mean(),
    ],
)
def test_a_finite_loss_is_unchanged(term):
    assert_like_autograd(add_term(term), add_term(term), False)


@pytest.mark.slow
def test_an_empty_term_of_a_compiled_loss_is_skipped():
    assert_like_autograd(torch.compile(add_term(divide), backend="eager", fullgraph=True), main_term, False)


def evaluate(loss, inputs=X):
    data = TensorDataset(inputs, torch.tensor([False, True]))
    task = TorchTask(name="t", model=lambda: nn.Linear(4, 3), loss=loss, train_data=list, test_data=lambda: data)
    return [metrics["loss"] for metrics in task.evaluate_examples(task.initial(0))]


@pytest.mark.parametrize("name", ["quotient", "mse", "ignored-labels"])
def test_private_evaluation_counts_the_other_terms(name):
    term = TERMS[name]
    assert evaluate(add_term(term))[0] == pytest.approx(evaluate(main_term)[0])
    assert math.isnan(evaluate(lambda model, batch: term(model(batch[0]), batch[1]))[0]), "no label, so no loss"
    assert all(map(math.isnan, evaluate(add_term(term), X * math.nan)))
