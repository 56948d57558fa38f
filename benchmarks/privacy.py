"""What DP-SGD costs over plain SGD: a step's CPU time and memory, for a small CNN and a small transformer.

    python benchmarks/privacy.py [--only cnn] [--json]

On one thread, every step in turn, medians. A step is all that a batch takes: forward, backward, clipping, noise and
the optimizer. The limit is plain SGD written by hand (targets: 2.5 times its time for the CNN, 1.8 times for the
transformer, 1.5 times its memory). The targets apply to "foedus", the batched path with layer rules. "default" runs
one example at a time, and "hooks" is the batched path with Opacus' hooks. Their peer is Opacus by itself, whose noise
is not cryptographically secure. "noise" compares the client's noise generation with torch's.
Memory is what a step allocates beside the model, the first not counted.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import torch
from foedus.client_sdk.dpsgd.clipper import Clipper, GhostClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.client_sdk.dpsgd.opacus_clippers import OpacusClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.training.trainer import Batches
from foedus.plan import ExamplePrivacy
from torch import Tensor, nn
from torch.nn import functional
from torch.profiler import ProfilerActivity, profile
from torch.utils.data import DataLoader, TensorDataset

sys.path.insert(0, str(Path(__file__).parent))
from _apart import apart
from _timing import Work, in_turn, machine

CLASSES, WORDS, LENGTH = 10, 1000, 64
LEARNING_RATE = 0.01
QUIET = {"KINETO_LOG_LEVEL": "99", "TORCH_CPP_LOG_LEVEL": "ERROR"}  # torch's profiler, which sees the memory
Sample = tuple[Tensor, Tensor]


class Block(nn.Module):
    """A transformer's block, layers normed first."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.first_norm, self.second_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.queries_keys_values, self.mixed = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.widened, self.narrowed = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x_BTD: Tensor) -> Tensor:
        """[B, T, D] to the same."""
        parts = self.queries_keys_values(self.first_norm(x_BTD)).chunk(3, -1)
        queries, keys, values = (part.unflatten(-1, (self.heads, -1)).transpose(1, 2) for part in parts)
        seen_BHTD = functional.scaled_dot_product_attention(queries, keys, values)
        x_BTD = x_BTD + self.mixed(seen_BHTD.transpose(1, 2).flatten(2))
        narrowed_BTD: Tensor = self.narrowed(functional.gelu(self.widened(self.second_norm(x_BTD))))
        return x_BTD + narrowed_BTD


class Transformer(nn.Module):
    """Classifies texts of ``LENGTH`` words; 526,000 parameters."""

    def __init__(self, width: int = 128) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, width)
        self.blocks = nn.Sequential(Block(width, 4), Block(width, 4))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, CLASSES)

    def forward(self, ids_BT: Tensor) -> Tensor:
        """Logits, [B, classes]."""
        logits_BC: Tensor = self.head(self.norm(self.blocks(self.words(ids_BT))).mean(1))
        return logits_BC


def cnn() -> nn.Module:
    """Classifies images of 28 by 28; 407,000 parameters."""
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, padding=1, stride=2), nn.GroupNorm(4, 32), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(32 * 14 * 14, 64), nn.ReLU(), nn.Linear(64, CLASSES)),
    )


@dataclass(frozen=True, slots=True)
class Subject:
    """A model and a batch for it."""

    build: Callable[[], nn.Module]
    inputs: Callable[[], Tensor]

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        return self.build()


SUBJECTS = {
    "cnn": Subject(cnn, lambda: torch.randn(64, 1, 28, 28)),
    "transformer": Subject(Transformer, lambda: torch.randint(WORDS, (16, LENGTH))),
}
CLIPPERS: dict[str, Callable[[nn.Module], Clipper]] = {
    "foedus": GhostClipper,
    "hooks": lambda model: OpacusClipper(model, "hooks"),
    "default": SingleExampleClipper,
}


def plain(model: nn.Module, data: Batches) -> Work:
    """A step of SGD by hand."""
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)

    def step() -> None:
        inputs, labels = data.batch(range(data.batch_size))
        optimizer.zero_grad()
        functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()

    return step


def private(model: nn.Module, data: Batches, clipper: Clipper) -> Work:
    """A step of the client's DP-SGD."""
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), 100 * data.batch_size, data.batch_size, 1, 1.0)

    def losses(module: nn.Module, batch: Sample) -> Tensor:
        return functional.cross_entropy(module(batch[0]), batch[1], reduction="none")

    method = DpSgd(
        model, data, losses, losses, terms, clipper, 1 if isinstance(clipper, SingleExampleClipper) else None
    )

    def step() -> None:
        optimizer.zero_grad()
        method.differentiate(0, np.arange(data.batch_size))
        optimizer.step()

    return step


def opacus(model: nn.Module, data: Batches, mode: str) -> Work:
    """A step of Opacus as its users write it."""
    from opacus import PrivacyEngine

    made = PrivacyEngine(accountant="rdp").make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), LEARNING_RATE),
        criterion=nn.CrossEntropyLoss(),
        data_loader=DataLoader(TensorDataset(*data.batch(range(data.batch_size))), batch_size=data.batch_size),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        grad_sample_mode=mode,
        poisson_sampling=False,
    )
    module, optimizer, criterion = made[0], made[1], made[2] if mode == "ghost" else nn.CrossEntropyLoss()

    def step() -> None:
        inputs, labels = data.batch(range(data.batch_size))
        optimizer.zero_grad()
        criterion(module(inputs), labels).backward()
        optimizer.step()

    return step


def noises(model: nn.Module) -> dict[str, Work]:
    """A step's noise alone: the client's, and torch's."""
    noise, sums = GaussianNoise(), {name: parameter.detach().clone() for name, parameter in model.named_parameters()}

    def ours() -> None:
        for name, value in sums.items():
            noise.add(value, 1.0, step=0, name=name)

    def torchs() -> None:
        for value in sums.values():
            torch.normal(0, 1.0, value.shape).add_(value)

    return {"noise": ours, "torch's noise": torchs}


def allocated_mb(work: Work) -> float:
    """What torch holds at the most while the work runs, beside what it held before."""
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as seen:
        work()
    changes = sorted(
        (event.start_ns(), event.nbytes())
        for event in seen.profiler.kineto_results.events()
        if event.name() == "[memory]"
    )
    return max(accumulate(size for _, size in changes)) / 1e6


def measured(name: str, repeats: int) -> list[dict[str, Any]]:
    """The rows of one subject."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")  # Opacus' hooks warn at every step
    subject = SUBJECTS[name]
    inputs = subject.inputs()
    examples = TensorDataset(inputs, torch.randint(CLASSES, (len(inputs),)))
    data = Batches(examples, len(inputs), torch.utils.data.default_collate, torch.device("cpu"))
    works = {"plain": plain(subject.model(), data)}
    for clipper, make in CLIPPERS.items():
        model = subject.model()
        works[clipper] = private(model, data, make(model))
    works |= {f"opacus {mode}": opacus(subject.model(), data, mode) for mode in ("hooks", "ghost")}
    works |= noises(subject.model())
    taken = in_turn(works, repeats)
    memory = {work: allocated_mb(works[work]) for work in works}

    def row(work: str, limit: str | None = "plain", peer: str | None = None) -> dict[str, Any]:
        seconds = taken[work].cpu
        return {
            "name": f"{name}: {work}",
            "seconds": seconds,
            "limit_seconds": taken[limit].cpu if limit else None,
            "ratio_to_limit": seconds / taken[limit].cpu if limit else None,
            "peer": peer,
            "ratio_to_peer": taken[peer].cpu / seconds if peer else None,
            "peak_mb": memory[work],
            "memory_to_limit": memory[work] / memory[limit] if limit else None,
        }

    return [
        row("plain", limit=None),
        row("foedus", peer="opacus ghost"),
        row("default", peer="opacus hooks"),
        row("hooks", peer="opacus hooks"),
        *(row(f"opacus {mode}") for mode in ("hooks", "ghost")),
        row("noise", limit="torch's noise"),
    ]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=SUBJECTS, help="one model alone")
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--json", action="store_true", help="print JSON alone")
    asked = parser.parse_args()
    os.environ.update(QUIET)
    rows = [row for name in SUBJECTS if asked.only in (None, name) for row in apart(measured, name, asked.repeats)]
    params = {name: value for name, value in vars(asked).items() if name != "json"}
    result = {
        "benchmark": "privacy",
        "params": params,
        "machine": machine() | {"torch": torch.__version__},
        "rows": rows,
    }
    print(json.dumps(result, indent=2))


if __name__ == "__main__":
    main()
