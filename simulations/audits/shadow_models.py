"""Shadow models for membership inference, each trained on a random half of the same records.

Shape suffixes: S models, N records, B batch, P pixels, C classes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, stack_module_state, vmap
from torch.nn.functional import cross_entropy

from ...client_sdk.dpsgd.mechanism import GaussianNoise
from ...client_sdk.dpsgd.paths.clipper import GhostClipper
from ...client_sdk.dpsgd.step import DpSgd
from ...client_sdk.task import DpSgdParameters
from ...client_sdk.training.checkpoint import Progress
from ...client_sdk.training.trainer import Batches
from ...plan import ExamplePrivacy
from .digits import CLASSES, Digits, make_digits, make_network

RECORDS = 1500
MISLABELLED = 0.3  # fraction of records with a random label, which a model can only memorise
NOISE_MULTIPLIER = 16.0


def make_records(seed: int) -> Digits:
    """Generate digit images, some of them with random labels."""
    known, rng = make_digits(RECORDS, seed), torch.Generator().manual_seed(seed)
    wrong_N = torch.rand(RECORDS, generator=rng) < MISLABELLED
    drawn_N = torch.randint(CLASSES, (RECORDS,), generator=rng)
    return Digits(known.pictures_NP, torch.where(wrong_N, drawn_N, known.labels_N))


def sample_members(models: int, seed: int) -> Tensor:
    """Return a boolean (S, N) mask of the records that each model trains on."""
    return torch.rand(models, RECORDS, generator=torch.Generator().manual_seed(seed)) < 0.5


def train_shadows(known: Digits, included_SN: Tensor, steps: int = 200) -> Tensor:
    """Train all models at once without privacy, and return the (S, N) losses."""
    modules = [make_network(seed) for seed in range(len(included_SN))]
    parameters, _buffers = stack_module_state(modules)

    def losses(own: dict[str, Tensor]) -> Tensor:
        logits_NC = functional_call(modules[0], own, known.pictures_NP)
        return cross_entropy(logits_NC, known.labels_N, reduction="none")

    optimizer = torch.optim.Adam(parameters.values(), lr=0.03)
    for _ in range(steps):
        optimizer.zero_grad()
        loss = (vmap(losses)(parameters) * included_SN).sum() / (RECORDS / 2)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    with torch.no_grad():
        return vmap(losses)(parameters)


def train_private_shadows(
    known: Digits, included_SN: Tensor, noise: Callable[[], GaussianNoise] = GaussianNoise
) -> Tensor:
    """Train each model with DP-SGD and return the (S, N) losses. Shared noise would cancel, so each has its own."""
    models = [_train_private_model(known, included_N, seed, noise()) for seed, included_N in enumerate(included_SN)]
    with torch.no_grad():
        return torch.stack([_losses(known, module, torch.arange(RECORDS)) for module in models])


def private_terms(num_examples: int) -> DpSgdParameters:
    """Return the parameters of 100 full-batch steps, which give ε = 2.6 at δ = 10⁻⁵."""
    return DpSgdParameters(
        ExamplePrivacy(noise_multiplier=NOISE_MULTIPLIER), num_examples, num_examples, 100, NOISE_MULTIPLIER
    )


def _train_private_model(known: Digits, included_N: Tensor, seed: int, noise: GaussianNoise) -> nn.Module:
    module, members = make_network(seed), included_N.nonzero()[:, 0].tolist()

    def losses(trained: Any, ids_B: Tensor) -> Tensor:
        return _losses(known, trained, ids_B)

    data = Batches(members, len(members), torch.tensor, torch.device("cpu"))
    terms, optimizer = private_terms(len(members)), torch.optim.SGD(module.parameters(), lr=6.0)
    dp_sgd = DpSgd(module, data, losses, losses, terms, GhostClipper(module), None, noise)
    for step, indices in dp_sgd.begin(Progress())[1]:
        dp_sgd.differentiate(step, indices)
        optimizer.step()
    return module


def _losses(known: Digits, module: nn.Module, ids_B: Tensor) -> Tensor:
    return cross_entropy(module(known.pictures_NP[ids_B]), known.labels_N[ids_B], reduction="none")
