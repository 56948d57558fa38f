"""DP-SGD notices writes to a large frozen parameter that maps a file, without reading the parameter."""

from contextlib import nullcontext
from pathlib import Path

import pytest
import safetensors.torch
import torch
from foedus.client_sdk.dpsgd.gradients.model_state import ModelState
from foedus.core.file_views import find_file_views
from foedus.errors import ConfigError
from linux import needs_linux
from torch import nn


@pytest.fixture
def path(tmp_path):
    safetensors.torch.save_file({"weight": torch.randn(100_000, 32)}, tmp_path / "base")
    return tmp_path / "base"


def load(path):
    return nn.Embedding.from_pretrained(safetensors.torch.load_file(path)["weight"])


def locate_views(model):
    return find_file_views({"weight": (model.weight.data_ptr(), model.weight.nbytes)})


def read_resident_bytes(path):
    return 1024 * int(Path("/proc/self/smaps").read_text().split(f"{path}\n")[1].split("Rss:")[1].split()[0])


@needs_linux("/proc/self/pagemap")
def test_mapped_parameter_is_not_read(path):
    model = load(path)
    before = read_resident_bytes(path)
    ModelState(model, writes_frozen=False).verify()
    assert read_resident_bytes(path) == before < path.stat().st_size / 2


@pytest.mark.parametrize(
    ("change", "refused"),
    [
        (lambda weight, path: weight.data[77_777, 3].add_(1e-3), True),
        (lambda weight, path: weight.numpy().__setitem__((0, 0), 9.0), True),
        (lambda weight, path: setattr(weight, "data", weight.data + 1), True),
        (lambda weight, path: setattr(weight, "data", weight.data.view(32, -1).T), True),
        (lambda weight, path: weight.data.clamp_(-100, 100), False),
        (lambda weight, path: path.unlink(), False),
    ],
    ids=["data", "numpy", "rebound", "transposed", "same-values", "file-deleted"],
)
def test_only_a_changed_value_is_refused(path, change, refused):
    model = load(path)
    state = ModelState(model, writes_frozen=False)
    change(model.weight, path)
    with pytest.raises(ConfigError, match=r"modifies 'model\.weight'") if refused else nullcontext():
        state.verify()


@needs_linux("/proc/self/pagemap")
def test_restoring_writes_a_mapped_parameter_only_if_it_changed(path):
    model = load(path)
    state, original = ModelState(model), model.weight.clone()
    state.restore()
    assert locate_views(model)
    model.weight.data[5, 5] = 9
    state.restore()
    assert torch.equal(model.weight, original)
    assert not locate_views(model)
