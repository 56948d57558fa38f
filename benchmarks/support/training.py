"""Distributed SGD with worker momentum and Byzantine sites: one gradient per site and round.

Shape suffixes: N sites, A attackers (the last sites), H = N - A honest sites, D parameters, B batch, P pixels.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from foedus.aggregators.aggregator import Aggregator
from foedus.errors import InvalidUpdate
from foedus.simulations.attacks import attack, label_flip
from foedus.simulations.datasets.images import CLASSES, Images
from foedus.simulations.inprocess.loop import run_rounds
from foedus.simulations.partitions.partitioners import Indices
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap

# Size of the server's root dataset for FLTrust.
ROOT_IMAGES = 100

Rows = npt.NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class Training:
    """Training hyperparameters.

    Attributes:
        momentum: The worker momentum. Sites send m ← momentum * m + gradient.
        attacker_momentum: Whether attackers also apply momentum to their own gradients.
    """

    steps: int
    batch: int
    learning_rate: float
    momentum: float
    attacker_momentum: bool
    seed: int


@dataclass(frozen=True, slots=True)
class AttackSpec:
    """An attack's name, or "none", and its parameters."""

    name: str
    parameters: dict[str, Any]


def make_network(num_pixels: int) -> nn.Module:
    """Create an MLP with 64 hidden units, small enough for hundreds of runs on two cores."""
    return nn.Sequential(nn.Linear(num_pixels, 64), nn.ReLU(), nn.Linear(64, CLASSES))


def final_accuracy(
    images: Images,
    sites: Sequence[Indices],
    num_attackers: int,
    spec: AttackSpec,
    aggregator: Aggregator,
    training: Training,
) -> float:
    """Return the final test accuracy. Training stops early if the rule rejects a round, as after divergence."""
    executor = _GradientExecutor(images, sites, num_attackers, spec, aggregator, training)
    with suppress(InvalidUpdate):
        run_rounds(executor, training.steps)
    return executor.evaluate(training.steps)["accuracy"]


@dataclass
class _GradientExecutor:
    """Round executor that computes all gradients in one batch, with an extra last row for the root dataset."""

    images: Images
    sites: Sequence[Indices]
    num_attackers: int
    attack: AttackSpec
    aggregator: Aggregator
    training: Training

    def __post_init__(self) -> None:
        torch.manual_seed(self.training.seed)
        self.rng = np.random.default_rng(self.training.seed)
        self.module = make_network(self.images.train.pixels_NP.shape[1])
        self.model_D = nn.utils.parameters_to_vector(self.module.parameters()).detach().numpy()
        self.attackers = slice(len(self.sites) - self.num_attackers, len(self.sites))
        self.sites = [*self.sites, self.rng.choice(len(self.images.train.labels_N), ROOT_IMAGES, replace=False)]
        self.decay_N1 = np.full((len(self.sites), 1), self.training.momentum, np.float32)
        if not self.training.attacker_momentum:
            self.decay_N1[self.attackers] = 0
        self.craft = _make_adversary(self.attack)
        self.momentum_ND = np.zeros((len(self.sites), self.model_D.size), np.float32)
        self.history_ND = np.zeros_like(self.momentum_ND[:-1])
        self.last_D = np.zeros_like(self.model_D)

    def train(self, number: int) -> Rows:
        attackers, seed = self.attackers, self.training.seed + number - 1
        batch_NB = np.stack([site[self.rng.integers(len(site), size=self.training.batch)] for site in self.sites])
        pixels_NBP, labels_NB = self.images.train.pixels_NP[batch_NB], self.images.train.labels_N[batch_NB]
        if self.attack.name == "label-flip":
            labels_NB[attackers] = label_flip(labels_NB[attackers], CLASSES)
        inputs = map(torch.from_numpy, (self.model_D, pixels_NBP, labels_NB))
        self.momentum_ND *= self.decay_N1
        self.momentum_ND += vmap(grad(self._loss), in_dims=(None, 0, 0))(*inputs).numpy()
        sent_ND = self.momentum_ND[:-1].copy()
        sent_ND[attackers] = self.craft(sent_ND[: attackers.start], sent_ND[attackers], seed)
        return sent_ND

    def aggregate(self, number: int, sent_ND: Rows) -> None:
        self.history_ND += sent_ND
        references = {"optional": self.last_D[None], "required": self.momentum_ND[-1:], "history": self.history_ND}
        reference = references.get(self.aggregator.rule.reference)
        self.last_D = self.aggregator(sent_ND, reference=reference, seed=number - 1).update_D
        self.model_D -= self.training.learning_rate * self.last_D

    def evaluate(self, _number: int) -> dict[str, float]:
        model_D, test = torch.from_numpy(self.model_D), self.images.test
        logits = torch.cat([self._forward(model_D, part) for part in torch.from_numpy(test.pixels_NP).split(1000)])
        return {"accuracy": float((logits.argmax(dim=1).numpy() == test.labels_N).mean())}

    def _loss(self, model_D: Tensor, pixels_BP: Tensor, labels_B: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self._forward(model_D, pixels_BP), labels_B)

    def _forward(self, model_D: Tensor, pixels_BP: Tensor) -> Tensor:
        shapes = {name: value.shape for name, value in self.module.named_parameters()}
        parts = model_D.split([shape.numel() for shape in shapes.values()])
        parameters = {name: part.view(shapes[name]) for name, part in zip(shapes, parts, strict=True)}
        return functional_call(self.module, parameters, pixels_BP)


# Maps the honest updates, the attackers' own updates and a seed to the updates that the attackers send.
Adversary = Callable[[Rows, Rows, int], Rows]


def _make_adversary(spec: AttackSpec) -> Adversary:
    if spec.name in ("none", "label-flip"):  # these leave the update unchanged
        return lambda _honest_HD, own_AD, _seed: own_AD
    send = attack(spec.name, **spec.parameters)

    def attack_jointly(honest_HD: Rows, own_AD: Rows, seed: int) -> Rows:
        return send(honest_HD, len(own_AD), len(own_AD) + len(honest_HD), seed)

    def attack_separately(honest_HD: Rows, own_AD: Rows, seed: int) -> Rows:
        return np.concatenate([send(honest_HD, 1, len(own_AD) + len(honest_HD), seed, own_D=own_D) for own_D in own_AD])

    return {"sign-flip": attack_separately, "mimic": _Mimicry(attack_jointly)}.get(spec.name, attack_jointly)


@dataclass(slots=True)
class _Mimicry:
    """Mimic attack that keeps copying the site chosen in the first step, as the authors' code does."""

    choose: Adversary
    copied: int | None = None

    def __call__(self, honest_HD: Rows, own_AD: Rows, seed: int) -> Rows:
        if self.copied is None:
            row_D = self.choose(honest_HD, own_AD, seed)[0]
            self.copied = int((honest_HD == row_D).all(axis=1).argmax())
        return np.broadcast_to(honest_HD[self.copied], own_AD.shape)
