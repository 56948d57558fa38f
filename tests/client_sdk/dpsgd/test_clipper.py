"""DP-SGD clippers: sums of clipped per-sample gradients, compared with autograd on one example at a time."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import private_models as models
import pytest
import torch
from foedus.client_sdk.dpsgd.paths import clipping
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, trainable_parameters
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound, ClippedSums
from foedus.client_sdk.dpsgd.paths.hooks import UnbatchableError, capture_gradients
from foedus.errors import ConfigError
from private_models import IDS, IMAGES, built, error, one_at_a_time, summed_loss
from torch import Tensor, nn
from torch.nn import functional

MODELS = [
    (models.Attention, IDS),
    (models.Positions, IDS),
    (models.Recurrent, IDS),
    (models.Recomputed, IDS),
    (models.convolutions, IMAGES),
    (models.other_convolutions, IMAGES),
    (models.frozen, IDS),
]


def clipped(model: nn.Module, inputs: Tensor, labels: Tensor, clip: float) -> ClippedSums:
    return GhostClipper(model)(lambda: summed_loss(model, inputs, labels), len(inputs), ClipBound(clip))


@pytest.mark.parametrize(("build", "shape"), MODELS)
def test_sums_and_norms_are_those_of_single_examples(build: Callable[[], nn.Module], shape: tuple[int, ...]) -> None:
    model, inputs, labels = built(build, shape)
    _, norms = one_at_a_time(model, inputs, labels, 1.0)
    clip = float(norms.median())
    expected, _ = one_at_a_time(model, inputs, labels, clip)
    got = clipped(model, inputs, labels, clip)
    assert error(got.sums, expected) <= 1e-5
    torch.testing.assert_close(got.norms_B, norms, rtol=1e-5, atol=0)
    assert all(p.grad is None for p in model.parameters())


@pytest.mark.parametrize(("build", "shape"), MODELS)
def test_each_tensor_has_an_equal_part_of_the_bound(build: Callable[[], nn.Module], shape: tuple[int, ...]) -> None:
    model, inputs, labels = built(build, shape)
    names = [name for name, p in model.named_parameters() if p.requires_grad]
    alone = []  # each tensor's own sums, as if the others were frozen
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name in names)
    clip = 0.05
    for name in names:
        for other, parameter in model.named_parameters():
            parameter.requires_grad_(other == name)
        alone.append(one_at_a_time(model, inputs, labels, clip / math.sqrt(len(names)))[0])
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name in names)
    got = GhostClipper(model)(lambda: summed_loss(model, inputs, labels), len(inputs), ClipBound(clip, per_layer=True))
    assert error(got.sums, {name: value for sums in alone for name, value in sums.items()}) <= 1e-5


@pytest.mark.parametrize("bad", [torch.inf, torch.nan])
@pytest.mark.parametrize("build", [models.convolutions, models.other_convolutions, models.Scaled, models.upsampling])
def test_an_example_that_is_not_finite_counts_as_zero(build: Callable[[], nn.Module], bad: float) -> None:
    model, inputs, labels = built(build, IMAGES)
    inputs[2] = bad
    expected, _ = one_at_a_time(model, inputs, labels, 0.5)
    assert error(clipped(model, inputs, labels, 0.5).sums, expected) <= 1e-5


@pytest.mark.parametrize("build", [models.convolutions, models.other_convolutions])
def test_examples_that_are_all_not_finite_give_zeros(build: Callable[[], nn.Module]) -> None:
    model, inputs, labels = built(build, IMAGES)
    got = clipped(model, inputs * torch.inf, labels, 0.5)
    assert all(bool((value == 0).all()) for value in got.sums.values())


def test_one_bound_holds_over_all_tensors() -> None:
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False))
    for parameter in model.parameters():
        nn.init.ones_(parameter)
    got = GhostClipper(model)(lambda: 5 * model(torch.ones(1, 1)).sum(), 1, ClipBound(0.1))
    assert float(got.norms_B) == pytest.approx(5 * math.sqrt(2))
    for value in got.sums.values():
        assert float(value) == pytest.approx(0.1 / math.sqrt(2))


def test_norms_are_totalled_before_factors_are_made() -> None:
    model, inputs, labels = built(models.convolutions, IMAGES)
    alone = clipped(model, inputs, labels, 1e-3)
    gradients = capture_gradients(model, lambda: summed_loss(model, inputs, labels), len(inputs))
    twice = clipping.clip_and_sum(
        trainable_parameters(model), gradients, len(inputs), ClipBound(1e-3), lambda squared_B: 4 * squared_B
    )
    for name, value in alone.sums.items():
        torch.testing.assert_close(twice.sums[name], value / 2)


def test_half_precision_is_normed_and_summed_in_single() -> None:
    torch.manual_seed(1)
    layer, inputs = nn.Linear(300, 1, bias=False).half(), torch.full((4, 300), 200.0).half()  # 300 * 200² > 65504
    got = GhostClipper(layer)(lambda: layer(inputs).float().sum(), 4, ClipBound(1.0))
    torch.testing.assert_close(got.norms_B, torch.full((4,), 200 * math.sqrt(300)))
    torch.testing.assert_close(got.sums["weight"], torch.full((1, 300), 4 / math.sqrt(300)))


@pytest.mark.parametrize("name", models.WITHOUT_RULE)
@pytest.mark.parametrize("size", [1, 5, 6])  # sequences have five tokens
def test_layers_without_a_rule_match_single_examples(name: str, size: int) -> None:
    model, inputs, labels = built(*models.WITHOUT_RULE[name])
    inputs, labels = inputs[:size], labels[:size]
    clip = float(one_at_a_time(model, inputs, labels, 1.0)[1].median())
    expected, norms = one_at_a_time(model, inputs, labels, clip)
    got = clipped(model, inputs, labels, clip)
    assert error(got.sums, expected) <= 1e-5
    torch.testing.assert_close(got.norms_B, norms, rtol=1e-5, atol=0)


@pytest.mark.parametrize("name", models.UNBATCHABLE)
def test_rows_that_are_not_examples_are_never_clipped_as_a_batch(name: str) -> None:
    model, inputs, labels = built(models.UNBATCHABLE[name], IDS)
    with pytest.raises(UnbatchableError):
        clipped(model, inputs, labels, 0.01)
    got = clipped(model, inputs[:1], labels[:1], 0.01)
    assert error(got.sums, one_at_a_time(model, inputs[:1], labels[:1], 0.01)[0]) <= 1e-5


@pytest.mark.parametrize(
    ("layer", "word"),
    [(nn.BatchNorm2d(2, affine=False), "GroupNorm"), (nn.InstanceNorm2d(2, track_running_stats=True), "statistics")],
)
def test_batch_statistics_prevent_batching(layer: nn.Module, word: str) -> None:
    model, inputs, labels = built(lambda: nn.Sequential(layer, nn.Flatten(), nn.Linear(128, 11)), IMAGES)
    with pytest.raises(UnbatchableError, match=word):
        clipped(model, inputs, labels, 1.0)


@pytest.mark.slow
def test_examples_that_index_a_stored_table_are_clipped_as_a_batch() -> None:
    features_ND, labels_B = torch.randn(50, 6), torch.tensor([0, 1, 2, 1])
    ids_B, model = torch.tensor([41, 7, 7, 20]), nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    expected, norms_B = one_at_a_time(model, features_ND[ids_B], labels_B, 0.5)
    got = GhostClipper(model)(lambda: summed_loss(model, features_ND[ids_B], labels_B), 4, ClipBound(0.5))
    assert error(got.sums, expected) <= 1e-5
    torch.testing.assert_close(got.norms_B, norms_B, rtol=1e-5, atol=0)
    # With one row per example, the table could be the batch, and indexing it a reordering.
    batch_BD, order_B = features_ND[:4], torch.tensor([2, 0, 3, 1])
    with pytest.raises(UnbatchableError):
        capture_gradients(model, lambda: summed_loss(model, batch_BD[order_B], labels_B), 4)


def test_a_compiled_model_is_clipped_as_a_batch() -> None:
    model, inputs, labels = built(models.convolutions, IMAGES)
    expected, _ = one_at_a_time(model, inputs, labels, 0.5)
    model.compile(backend="aot_eager")
    assert error(clipped(model, inputs, labels, 0.5).sums, expected) <= 1e-5


def test_reentrant_checkpointing_is_refused() -> None:
    with pytest.raises(ConfigError, match="reentrant activation checkpointing"):
        clipped(*built(lambda: models.Recomputed(reentrant=True), IDS), 1.0)


def test_an_output_changed_in_place_keeps_its_own_gradient() -> None:
    model, inputs, labels = built(models.convolutions, IMAGES)
    model[2] = nn.ReLU(inplace=True)
    expected, _ = one_at_a_time(model, inputs, labels, 0.5)
    assert error(clipped(model, inputs, labels, 0.5).sums, expected) <= 1e-5


def test_an_input_changed_in_place_is_refused() -> None:
    layer, inputs = nn.Linear(3, 2), torch.randn(4, 3)

    def run() -> Tensor:
        outputs = layer(inputs)
        inputs.mul_(2)
        return outputs.sum()

    with pytest.raises(ConfigError, match="in place"):
        GhostClipper(layer)(run, 4, ClipBound(1.0))


def test_gradients_that_nearly_cancel_stay_within_the_bound() -> None:
    """A server may choose a model in which they do: the norm of their sum is then lost in rounding."""

    class Pairs(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.first, self.middle, self.last = nn.Linear(4, 32), nn.Linear(32, 32), nn.Linear(64, 2)

        def forward(self, inputs: Tensor) -> Tensor:
            found: Tensor = self.last(self.middle(self.first(inputs)).flatten(1))
            return found

    torch.manual_seed(1)
    model, steep = Pairs(), torch.randn(2, 32)
    with torch.no_grad():
        model.first.bias.fill_(1e6)
        model.middle.weight.zero_()
        model.last.weight.copy_(torch.cat([steep, -steep], 1))

    def losses(inputs: Tensor) -> Tensor:
        return functional.cross_entropy(model(inputs), torch.tensor([1]), reduction="none")

    clip = GhostClipper(model)
    for _ in range(5):
        got = clip(partial(losses, torch.randn(1, 2, 4)), 1, ClipBound(1.0))
        assert sum(value.double().square().sum() for value in got.sums.values()) <= 1.001
