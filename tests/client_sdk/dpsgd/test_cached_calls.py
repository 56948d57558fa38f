"""Calls of a model with the cache of frozen layers, against the same calls without it."""

from __future__ import annotations

import random
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from foedus.client_sdk.dpsgd.encoder_cache.store import OutputStore
from foedus.client_sdk.dpsgd.graph.frozen_outputs import open_cache
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

NUM, TOKENS, FEATURES, WIDTH = 8, 5, 256, 400
MEAN = torch.full((FEATURES,), 0.1)
X = torch.randn(NUM, TOKENS, FEATURES, generator=torch.Generator().manual_seed(0))


class Model(nn.Module):
    def __init__(self, compute):
        super().__init__()
        torch.manual_seed(0)
        self.encoder = nn.Sequential(nn.Linear(FEATURES, WIDTH), nn.ReLU(inplace=True)).requires_grad_(False)
        self.tower, self.head, self.compute = nn.Linear(FEATURES, WIDTH, bias=False), nn.Linear(WIDTH, 3), compute

    def forward(self, x):
        return self.compute(self, x)


class RowCounter(TorchDispatchMode):
    """Counts the rows that the encoder computes."""

    count = 0

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        if func is torch.ops.aten.addmm.default and args[2].shape == (FEATURES, WIDTH):
            self.count += len(args[1]) // TOKENS
        return func(*args, **(kwargs or {}))


class Comparison:
    def __init__(self, compute, *, by_row=False):
        self.model, self.store, self._by_row = Model(compute), OutputStore(1 << 40), by_row

    def count(self, x=X, mode=torch.enable_grad):
        """Compare a call's results and gradients, change the trainable weights, and return the encoded rows."""
        model = self.model
        with RowCounter():
            expected = self._call(x, mode, nullcontext())
        with RowCounter() as counter:
            found = self._call(x, mode, open_cache(model, self.store).open_calls(by_row=self._by_row).attach())
        tolerance = 1e-4 if self._by_row else 0
        torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)
        for layer in (model.head, model.tower):
            layer.weight.data.mul_(0.9)
        return counter.count

    def _call(self, x, mode, caching):
        self.model.zero_grad()
        torch.manual_seed(1)
        random.seed(1)
        with mode(), caching:
            result = self.model(x := x.clone())
        if result.requires_grad:
            result.square().sum().backward()
        return result, x, [one.grad for one in self.model.parameters() if one.grad is not None]

    def list_sizes(self):
        entries = (entry.output for entry in self.store._entries.values())
        return [sum(map(torch.numel, entry)) for entry in entries if type(entry) is list]


def first_token(model, x):
    return model.head(model.encoder(x)[:, 0])


def mean_of_tokens(model, x):
    mask = (x[..., :1] > -1).float()
    return model.head((model.encoder((x - MEAN) / 2) * mask).sum(1) / mask.sum(1).clamp(min=1e-9))


def dropout_in_place(model, x):
    return model.head(nn.functional.dropout(model.encoder(x).mean(1), 0.5, inplace=True))


def towers(model, x):
    return model.head(model.tower(x[:, 0]).relu_() + model.encoder(x).amax(1))


def layers(model, x):
    return model.head(nn.functional.linear(x, *model.encoder.parameters()).relu_().mean(1))


@pytest.mark.parametrize("by_row", [False, True])
@pytest.mark.parametrize("compute", [first_token, mean_of_tokens, dropout_in_place, towers, layers])
def test_only_the_input_of_the_head_is_stored(compute, by_row):
    comparison = Comparison(compute, by_row=by_row)
    assert comparison.count() == NUM + 2 * by_row  # two rows are tried alone
    assert comparison.count() == 0
    assert comparison.list_sizes() == ([WIDTH] * NUM if by_row else [NUM * WIDTH])


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode, partial(torch.autocast, "cpu")])
def test_a_call_has_the_same_bits_in_any_mode(mode):
    comparison = Comparison(mean_of_tokens)
    comparison.count(mode=mode)
    assert comparison.count(mode=mode) == 0


def test_shuffled_batches_encode_only_their_new_rows():
    comparison = Comparison(first_token, by_row=True)
    comparison.count(X[:4])
    assert comparison.count(X[[3, 7, 0, 5]]) == 2
    assert comparison.count(X[[5, 1, 7, 2]]) == 0


@pytest.mark.parametrize("route", ["result", "numpy", "item", "hook", "global"])
def test_an_output_that_bypasses_the_head_has_its_values(route):
    seen = []

    def compute(model, x):
        hidden = model.encoder(x)
        if route == "global":
            seen.append(hidden)
        if route == "numpy":
            return model.head(hidden[:, 0]) + float(hidden[:, 1].numpy().sum())
        scores = model.head(hidden[:, 0]) + (hidden.sum().item() if route == "item" else 0)
        return hidden if route == "result" else scores

    comparison = Comparison(compute)
    if route == "hook":
        comparison.model.encoder[0].register_forward_hook(lambda _layer, _x, output: seen.append(output))
    comparison.count()
    assert comparison.count() == 0
    assert len(seen) == (4 if route in ("hook", "global") else 0)
    assert all(torch.equal(one, seen[0]) for one in seen)


CHANGES = {
    "number": lambda hidden, step: hidden[:, 0] * (1.0 + step),
    "integer": lambda hidden, step: hidden[:, step],
    "size": lambda hidden, step: hidden[:, : 2 + step].mean(1),
    "operator": lambda hidden, step: hidden.amax(1) if step else hidden.mean(1),
    "constant": lambda hidden, step: hidden[:, 0] * torch.tensor([1.0 + step]),
    "fill": lambda hidden, step: hidden[:, 0] * torch.full((1,), 1.0 + step),
}


@pytest.mark.parametrize("by_row", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_call_that_leaves_its_course_is_computed_in_full(change, by_row):
    def compute(model, x):
        return model.head(nn.functional.dropout(CHANGES[change](model.encoder(x), step), 0.5))

    comparison = Comparison(compute, by_row=by_row)
    for step in range(2):  # noqa: B007
        assert all(comparison.count(half) >= len(half) for half in X.chunk(2))
    assert comparison.count(X[: NUM // 2]) == 0


def test_a_hook_sees_the_whole_batch_last():
    comparison, seen = Comparison(first_token, by_row=True), []
    comparison.model.head.register_forward_hook(lambda _head, inputs, _output: seen.append(inputs[0].clone()))
    for rows in (slice(4), slice(2, 6)):
        comparison.count(X[rows])
        torch.testing.assert_close(seen[-1], comparison.model.encoder(X[rows])[:, 0])


def test_a_model_that_writes_to_its_input_does_so_once():
    comparison = Comparison(lambda model, x: first_token(model, x.add_(1)), by_row=True)
    assert [comparison.count() for _ in range(2)] == [NUM, NUM]


def test_a_frozen_weight_that_changes_within_a_block_is_used():
    model = Model(first_token)
    with torch.no_grad(), open_cache(model, OutputStore(1 << 40)).open_calls().attach():
        model(X)
        model.encoder[0].bias.add_(1)
        assert torch.equal(model(X), first_token(model, X))


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


@pytest.mark.parametrize("effect", ["torch", "random", "head", "input"])
def test_an_encoder_with_a_side_effect_is_not_cached(effect):
    comparison = Comparison(first_token)
    functions = {
        "torch": lambda x: x + torch.rand(1),
        "random": lambda x: x + random.random(),
        "head": lambda x: x + comparison.model.head.weight.detach()[0, 0],
        "input": lambda x: x.add_(1),
    }
    comparison.model.encoder.insert(0, Function(functions[effect]))
    assert [comparison.count() for _ in range(2)] == [NUM, NUM]


def test_a_kernel_that_the_recorder_cannot_see_turns_the_cache_off():
    def compute(model, x):
        hidden = model.encoder(x)
        pooled = torch.empty(len(x), WIDTH)
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():  # as in a compiled extension
            torch.mean(hidden, 1, out=pooled)
        return model.head(pooled + hidden[:, 0])

    comparison = Comparison(compute)
    assert [comparison.count() for _ in range(2)] == [NUM, NUM]


MIXING = {
    "sorted": lambda model, x: model.head(model.encoder(x[x[:, 0, 0].argsort()])[:, 0]),
    "centred": lambda model, x: model.head(model.encoder(x - x.mean(0))[:, 0]),
    "time first": lambda model, x: model.head(model.encoder(x).transpose(0, 1).contiguous()),
}


@pytest.mark.parametrize("name", MIXING)
def test_rows_that_depend_on_their_batch_are_not_reused(name):
    x = X.clone()
    x[:, 0, 0] = torch.tensor([0, 2, 1, 3, 4, 5, 6, 7])  # sorting leaves the first and the last row in place
    comparison = Comparison(MIXING[name], by_row=True)
    comparison.count(x)
    assert comparison.count(x[[1, 0, 2, 3, 4, 5, 5, 5]]) >= NUM
