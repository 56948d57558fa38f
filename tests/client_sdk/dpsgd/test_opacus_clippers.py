"""Opacus-based per-sample clipping: correct on supported models, and rejected where Opacus would be wrong."""

from __future__ import annotations

from collections.abc import Callable

import private_models as models
import pytest
import torch
from foedus.client_sdk.dpsgd.clipper import GhostClipper
from foedus.client_sdk.dpsgd.clipping import ClipBound
from foedus.client_sdk.dpsgd.opacus_clippers import OpacusClipper
from foedus.client_sdk.dpsgd.validation import build_clipper
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy
from opacus.layers import DPLSTM
from opacus.validators import ModuleValidator
from private_models import IDS, IMAGES, built, error, one_at_a_time
from torch import Tensor, nn
from torch.nn import functional


class Untied(models.Attention):
    """Without what only foedus' own clipper does: a padding row."""

    def __init__(self) -> None:
        super().__init__()
        self.table.padding_idx = None


class Separate(Untied):
    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(8, 11, bias=False)

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.qkv(self.norm(self.rms(self.table(ids)))).chunk(3, -1)[0]).mean(1)


class Remembering(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table, self.memory, self.head = nn.Embedding(11, 8), DPLSTM(8, 6, batch_first=True), nn.Linear(6, 11)

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.memory(self.table(ids))[0].mean(1))


def each(model: nn.Module, inputs: Tensor, labels: Tensor) -> Callable[[], Tensor]:
    return lambda: functional.cross_entropy(model(inputs), labels, reduction="none")


def privacy(clipper: str, clipping: str = "flat") -> ExamplePrivacy:
    return ExamplePrivacy.model_validate({"noise_multiplier": 1.0, "clipper": clipper, "clipping": clipping})


@pytest.mark.parametrize(
    ("clipper", "build", "shape"),
    [
        ("hooks", Untied, IDS),
        ("hooks", models.convolutions, IMAGES),
        ("hooks", models.Scaled, IMAGES),
        ("hooks", models.frozen, IDS),
        ("functorch", models.Attention, IDS),
        ("functorch", models.convolutions, IMAGES),
        ("functorch", models.Scaled, IMAGES),
        ("functorch", Remembering, IDS),
        ("hooks", Remembering, IDS),
        ("ghost", models.convolutions, IMAGES),
        ("ghost", models.frozen, IDS),
        ("auto", models.Scaled, IMAGES),
        ("auto", models.Attention, IDS),
    ],
)
def test_sums_and_norms_are_those_of_single_examples(
    clipper: str, build: Callable[[], nn.Module], shape: tuple[int, ...]
) -> None:
    model, inputs, labels = built(build, shape)
    _, norms = one_at_a_time(model, inputs, labels, 1.0)
    clip = float(norms.median())
    expected, _ = one_at_a_time(model, inputs, labels, clip)
    sums = build_clipper(model, privacy(clipper))
    for _ in range(2):  # nothing is left over from the step before
        got = sums(each(model, inputs, labels), len(inputs), ClipBound(clip))
        assert error(got.sums, expected) <= 1e-5
        torch.testing.assert_close(got.norms_B, norms, rtol=1e-5, atol=0)
        assert all(p.grad is None for p in model.parameters())


def test_auto_is_the_clipper_that_has_rules() -> None:
    assert isinstance(build_clipper(models.Attention(), privacy("auto")), GhostClipper)
    assert isinstance(build_clipper(models.Scaled(), privacy("auto")), OpacusClipper)


@pytest.mark.parametrize("mode", ["hooks", "functorch", "ghost"])
def test_an_example_that_is_not_finite_counts_as_zero(mode: str) -> None:
    model, inputs, labels = built(models.convolutions, IMAGES)
    inputs[2] = torch.inf
    expected, _ = one_at_a_time(model, inputs, labels, 0.5)
    got = build_clipper(model, privacy(mode))(each(model, inputs, labels), len(inputs), ClipBound(0.5))
    assert error(got.sums, expected) <= 1e-5


@pytest.mark.parametrize(
    ("clipper", "build", "word"),
    [
        ("hooks", models.Attention, "update the padding row of layer 'table'"),
        ("functorch", lambda: nn.Sequential(nn.EmbeddingBag(11, 11)), "take the mean of its rows"),
        ("auto", lambda: nn.Sequential(nn.Embedding(11, 8), nn.GRU(8, 8)), "'1' is GRU"),
        ("auto", lambda: nn.Sequential(nn.Embedding(11, 8), nn.MultiheadAttention(8, 2)), "'1' is MultiheadAttention"),
        ("hooks", lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4, track_running_stats=False)), "GroupNorm"),
    ],
)
def test_what_would_be_wrong_is_refused_by_name(clipper: str, build: Callable[[], nn.Module], word: str) -> None:
    model, (ids, labels) = build(), models.data(IDS)
    with pytest.raises(ConfigError, match=word):
        build_clipper(model, privacy(clipper))(each(model, ids, labels), len(ids), ClipBound(1.0))


def test_the_mend_for_recurrent_layers_is_one() -> None:
    fixed = ModuleValidator.fix(nn.Sequential(nn.Embedding(11, 8), nn.LSTM(8, 8)))
    assert isinstance(build_clipper(fixed, privacy("auto")), OpacusClipper)
