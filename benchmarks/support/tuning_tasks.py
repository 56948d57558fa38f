"""The tasks on which the automatic DP-SGD settings are compared with a grid search.

A frozen encoder's outputs are computed once and kept in a folder. LoRA adapts the feed-forward layers of the encoder's
last block. They act on each token alone, so the first token's state before them is all that a task needs.

The tasks declare ``example_losses``, as ``huggingface_task`` does. Batched clipping changes only speed and rounding.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from foedus.client_sdk.losses import BinaryLoss, ClassificationLoss
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.examples.heart.data import HOSPITALS, split_patients
from foedus.examples.heart.scaling import expected_scaling
from foedus.examples.notes.data import LABEL, SECTIONS, TEXT, read_dialogues
from foedus.examples.notes.download import find_files
from foedus.simulations.datasets.images import load_images
from torch import Tensor, nn
from torch.utils.data import TensorDataset

MINILM, DINO = "sentence-transformers/all-MiniLM-L6-v2", "facebook/dinov2-small"
RESNET = "resnet18.a1_in1k"  # timm's name
SHARES = (0.1, 0.15, 0.2, 0.25, 0.3)  # of the training records, by site
NUM_IMAGES = 2000

Records = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Problem:
    """A model, the training records of each site, and the test records."""

    model: Callable[[], nn.Module]
    sites: list[Records]
    test: Records
    binary: bool = False

    def build_tasks(self) -> dict[str, TorchTask]:
        """Return each site's task."""
        loss = BinaryLoss() if self.binary else ClassificationLoss()
        return {
            f"site-{number}": TorchTask(
                name="tuning",
                public_preprocessing=True,  # the data is public
                model=self.model,
                loss=loss,
                example_losses=loss.per_example,
                examples_at_once=1024,
                train_data=lambda records=records: TensorDataset(*records),
            )
            for number, records in enumerate(self.sites)
        }

    def score(self, module: nn.Module) -> float:
        """Return the accuracy on the test records."""
        with torch.no_grad():
            outputs = module.eval()(self.test[0])
        predicted = outputs[:, 0] > 0 if self.binary else outputs.argmax(1)
        return float((predicted == self.test[1]).float().mean())


@dataclass(frozen=True)
class Sources:
    """The folder of MTS-Dialog, the folder for encoder outputs, and whether to test on held-out training records."""

    notes: Path
    folder: Path
    validate: bool = False


def deal(inputs: Tensor, labels: Tensor, shares: tuple[float, ...] = SHARES) -> list[Records]:
    """Split records at random among sites of unequal size."""
    order = np.random.default_rng(0).permutation(len(labels))
    ends = (np.cumsum(shares)[:-1] * len(labels)).round().astype(int)
    return [(inputs[rows], labels[rows]) for rows in np.split(order, ends)]


def load_problem(name: str, sources: Sources) -> Problem:
    """Return one of ``PROBLEMS``."""
    return PROBLEMS[name](sources)


def _split(model: Callable[[], nn.Module], inputs: Tensor, labels: Tensor, size: int, sources: Sources) -> Problem:
    """Train on the first ``size`` records and test on the rest, or validate on the last fifth of those."""
    if sources.validate:
        rows = np.random.default_rng(1).permutation(size)
        inputs, labels, size = inputs[rows], labels[rows], size - size // 5
    return Problem(model, deal(inputs[:size], labels[:size]), (inputs[size:], labels[size:]))


@cache
def _load_encoder(name: str) -> Any:
    import transformers

    return transformers.AutoModel.from_pretrained(name).eval().requires_grad_(False)


def _encode(path: Path, layer: nn.Module, run: Callable[[int], object], size: int) -> Tensor:
    """Return the first token's state at the input of ``layer``. ``run(start)`` encodes the next 50 records."""
    if not path.exists():
        states = []
        handle = layer.register_forward_pre_hook(lambda _, inputs: states.append(inputs[0][:, 0].clone()))
        with torch.no_grad():
            for start in range(0, size, 50):
                run(start)
        handle.remove()
        path.parent.mkdir(parents=True, exist_ok=True)
        np.save(path, torch.cat(states).numpy())
    return torch.from_numpy(np.load(path))


class _BertTop(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        block = _load_encoder(MINILM).encoder.layer[-1]
        self.up, self.down = copy.deepcopy(block.intermediate.dense), copy.deepcopy(block.output.dense)
        self.norm = copy.deepcopy(block.output.LayerNorm)

    def forward(self, states: Tensor) -> Tensor:
        return self.norm(states + self.down(nn.functional.gelu(self.up(states))))


class _DinoTop(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        encoder = _load_encoder(DINO)
        block = copy.deepcopy(encoder.encoder.layer[-1])
        self.before, self.up, self.down, self.scale = block.norm2, block.mlp.fc1, block.mlp.fc2, block.layer_scale2
        self.norm = copy.deepcopy(encoder.layernorm)

    def forward(self, states: Tensor) -> Tensor:
        return self.norm(states + self.scale(self.down(nn.functional.gelu(self.up(self.before(states))))))


def _on_encoder(
    top: Callable[[], nn.Module], states: Tensor, labels: Tensor, size: int, sources: Sources, *, lora: bool
) -> Problem:
    import peft

    width, classes = states.shape[1], int(labels.max()) + 1
    if not lora:
        return _split(lambda: nn.Linear(width, classes), top()(states), labels, size, sources)

    def build() -> nn.Module:
        config = peft.LoraConfig(r=8, lora_alpha=16, target_modules=["up", "down"])
        return nn.Sequential(peft.inject_adapter_in_model(config, top()), nn.Linear(width, classes))

    return _split(build, states, labels, size, sources)


def _load_notes(sources: Sources, *, lora: bool) -> Problem:
    import transformers

    training, *tests = (read_dialogues(path) for path in find_files(sources.notes))
    rows = [*training, *(row for test in tests for row in test)]
    encoder, tokenizer = _load_encoder(MINILM), transformers.AutoTokenizer.from_pretrained(MINILM)

    def run(start: int) -> object:
        texts = [row[TEXT] for row in rows[start : start + 50]]
        return encoder(**tokenizer(texts, truncation=True, max_length=64, padding=True, return_tensors="pt"))

    states = _encode(sources.folder / "notes.npy", encoder.encoder.layer[-1].intermediate, run, len(rows))
    labels = torch.tensor([list(SECTIONS).index(row[LABEL]) for row in rows])
    return _on_encoder(_BertTop, states, labels, len(training), sources, lora=lora)


def read_fashion() -> Records:
    data = load_images("fashion-mnist")
    pixels = np.concatenate([data.train.pixels_NP[:NUM_IMAGES], data.test.pixels_NP[:NUM_IMAGES]])
    labels = np.concatenate([data.train.labels_N[:NUM_IMAGES], data.test.labels_N[:NUM_IMAGES]])
    return torch.from_numpy(pixels).reshape(-1, 1, 28, 28), torch.from_numpy(labels)


def enlarge(images: Tensor, pixels: int) -> Tensor:
    """Turn grey images into the normalised colour images that a pretrained model expects."""
    resized = nn.functional.interpolate(images, pixels, mode="bilinear")
    return (resized.expand(-1, 3, -1, -1) - 0.45) / 0.225


def _load_fashion(sources: Sources, *, lora: bool) -> Problem:
    (images, labels), encoder = read_fashion(), _load_encoder(DINO)

    def run(start: int) -> object:
        return encoder(nn.functional.interpolate(images[start : start + 50], 56, mode="bilinear").expand(-1, 3, -1, -1))

    states = _encode(sources.folder / "fashion.npy", encoder.encoder.layer[-1].norm2, run, len(labels))
    return _on_encoder(_DinoTop, states, labels, NUM_IMAGES, sources, lora=lora)


def _load_fashion_cnn(sources: Sources) -> Problem:
    def build() -> nn.Module:
        features = [nn.Conv2d(1, 8, 4, 2, 1), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU(), nn.Flatten()]
        return nn.Sequential(*features, nn.Linear(144, 32), nn.ReLU(), nn.Linear(32, 10))

    images, labels = read_fashion()
    return _split(build, nn.functional.avg_pool2d(images, 2), labels, NUM_IMAGES, sources)


def _load_digits_cnn(sources: Sources) -> Problem:
    def build() -> nn.Module:
        return nn.Sequential(nn.Conv2d(1, 16, 3), nn.Tanh(), nn.AvgPool2d(2), nn.Flatten(), nn.Linear(144, 10))

    data = load_images("digits")
    images = torch.from_numpy(np.concatenate([data.train.pixels_NP, data.test.pixels_NP])).reshape(-1, 1, 8, 8)
    labels = torch.from_numpy(np.concatenate([data.train.labels_N, data.test.labels_N]))
    return _split(build, images, labels, len(data.train.labels_N), sources)


def _load_heart(sources: Sources) -> Problem:
    scaling = expected_scaling()
    sites, tests = (
        [
            (
                torch.from_numpy((one.features_NF - scaling.mean_F) / scaling.deviation_F),
                torch.from_numpy(one.disease_N),
            )
            for one in group
        ]
        for group in zip(*(split_patients(hospital, 0) for hospital in HOSPITALS), strict=True)
    )
    if sources.validate:
        tests = [(inputs[::4], labels[::4]) for inputs, labels in sites]
        kept = [torch.arange(len(labels)) % 4 > 0 for _, labels in sites]
        sites = [(inputs[rows], labels[rows]) for (inputs, labels), rows in zip(sites, kept, strict=True)]
    inputs, labels = map(torch.cat, zip(*tests, strict=True))
    return Problem(lambda: nn.Linear(inputs.shape[1], 1), sites, (inputs, labels), binary=True)


def _load_cancer(sources: Sources) -> Problem:
    from sklearn.datasets import load_breast_cancer

    features, labels = load_breast_cancer(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(labels))
    inputs = torch.from_numpy(features / features.max(0)).float()[order]  # scaled to [0, 1], and not centred

    def build() -> nn.Module:
        return nn.Sequential(nn.Linear(30, 16), nn.ReLU(), nn.Linear(16, 2))

    return _split(build, inputs, torch.from_numpy(labels[order]), 400, sources)


# The recipe's constants were chosen on validation records of the first four.
PROBLEMS: dict[str, Callable[[Sources], Problem]] = {
    "notes-head": lambda sources: _load_notes(sources, lora=False),
    "notes-lora": lambda sources: _load_notes(sources, lora=True),
    "fashion-cnn": _load_fashion_cnn,
    "heart": _load_heart,
    "fashion-head": lambda sources: _load_fashion(sources, lora=False),
    "fashion-lora": lambda sources: _load_fashion(sources, lora=True),
    "digits-cnn": _load_digits_cnn,
    "cancer-mlp": _load_cancer,
}
