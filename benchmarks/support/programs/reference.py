"""Plain DP-SGD and DP-Adam on pooled records, with ``torch.func`` and the accountant of Opacus.

``ADAPTATIONS`` holds the changes that a practitioner would make to a program to get its per-example gradients.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache, partial
from operator import itemgetter
from typing import Any

import torch
from opacus.accountants.utils import get_noise_multiplier
from opacus.layers import DPLSTM
from opacus.validators import ModuleValidator
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn import functional as F  # noqa: N812
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils.parametrize import ParametrizationList
from torch.utils._pytree import tree_map

from . import images, sequences, tables
from .program import Program

EPSILON = 8.0
DELTA = 1e-5
SAMPLE_RATE = 0.25
STEPS = 160
CLIP_NORM = 1.0
OPTIMIZERS = {"sgd": partial(torch.optim.SGD, momentum=0.9), "adam": torch.optim.Adam}
LEARNING_RATES = {"sgd": (0.003, 0.01, 0.03, 0.1, 0.3, 1.0), "adam": (0.001, 0.003, 0.01, 0.03, 0.1, 0.3)}


class PaddedLSTM(sequences.PackedLSTM):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = DPLSTM(self.lstm.input_size, self.lstm.hidden_size, batch_first=True).cells[0]

    def forward(self, visits: Tensor, lengths: Tensor) -> Tensor:
        state = None
        last = 0
        for count, visit in enumerate(visits.unbind(1), 1):
            state = self.lstm(visit, state)
            last = last + state[0] * (lengths[:, None] == count)
        return self.classifier(self.dropout(last))


class PaddedBag(sequences.BagOfWords):
    def forward(self, tokens: Tensor, lengths: Tensor) -> Tensor:
        embedded = F.embedding(tokens, self.embedding.weight) * (tokens != 0)[..., None]
        return self.classifier(embedded.sum(1) / lengths[:, None])


def guarded_severity_loss(model: nn.Module, batch: Any) -> Tensor:
    features, ill, severities = batch
    logits, predicted = model(features)
    errors = (predicted.squeeze(1) - severities).square()
    return F.cross_entropy(logits, ill) + (errors * ill).sum() / ill.sum().clamp(min=1)


def guarded_labelled_loss(model: nn.Module, batch: Any) -> Tensor:
    logits, labels = tables.predict_both(model, batch)
    labelled = labels >= 0
    losses = F.binary_cross_entropy_with_logits(logits, labels, reduction="none")
    return (losses * labelled).sum() / labelled.sum().clamp(min=1)


def expanded_mask_loss(model: nn.Module, batch: Any) -> Tensor:
    """Pass a 4D mask, because transformers branches on the values of a 2D mask, which vmap does not support."""
    mask = batch["attention_mask"][:, None, None].bool()
    return F.cross_entropy(model(batch["input_ids"], attention_mask=mask).logits, batch["labels"])


ADAPTATIONS: dict[str, dict[str, Any]] = {
    "masked-term": {"loss": guarded_severity_loss},
    "missing-labels": {"loss": guarded_labelled_loss},
    "packed-lstm": {"model": PaddedLSTM},
    "embedding-bag": {"model": PaddedBag, "collate": sequences.pad},
    "batch-norm": {"model": lambda: ModuleValidator.fix(images.build_batch_norm_cnn())},
    "trainer": {"loss": expanded_mask_loss},
}


def adapt(program: Program) -> Program:
    return replace(program, **ADAPTATIONS.get(program.name, {}))


@cache
def find_noise_multiplier(steps: int) -> float:
    return get_noise_multiplier(
        target_epsilon=EPSILON, target_delta=DELTA, sample_rate=SAMPLE_RATE, steps=steps, accountant="prv"
    )


def sum_clipped_gradients(program: Program, model: nn.Module, batch: Any) -> list[Tensor]:
    """Return the sum for each trainable parameter. An example whose gradient is not finite counts as zero."""

    def compute_loss(parameters: dict[str, Tensor], example: Any) -> Tensor:
        def call(*args: Any, **kwargs: Any) -> Any:
            return functional_call(model, parameters, args, kwargs)

        return program.loss(call, tree_map(lambda tensor: tensor[None], example))

    for module in model.modules():
        if isinstance(module, ParametrizationList):  # the power iteration of spectral_norm cannot run under vmap
            module.train()()
            module.eval()
    parameters = {name: parameter.detach() for name, parameter in model.named_parameters() if parameter.requires_grad}
    with sdpa_kernel(SDPBackend.MATH):
        gradients = vmap(grad(compute_loss), (None, 0), randomness="different")(parameters, batch).values()
    norms = torch.stack([gradient.flatten(1).norm(dim=1) for gradient in gradients]).norm(dim=0)
    factors = (CLIP_NORM / norms).clamp(max=1).nan_to_num()
    return [torch.tensordot(factors, gradient.nan_to_num(), 1) for gradient in gradients]


def train(program: Program, sites: list[list[Any]], optimizer_name: str, learning_rate: float, steps: int) -> nn.Module:
    """Train on the pooled records, with the sum of the noise that each site would add for its own guarantee."""
    examples = [example for site in sites for example in site]
    pooled = program.collate(examples)
    deviation = CLIP_NORM * find_noise_multiplier(steps) * math.sqrt(len(sites))
    model = program.model().train()
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = OPTIMIZERS[optimizer_name](trainable, lr=learning_rate)
    for _ in range(steps):
        sampled = torch.rand(len(examples)) < SAMPLE_RATE
        sums = sum_clipped_gradients(program, model, tree_map(itemgetter(sampled), pooled))
        for parameter, total in zip(trainable, sums, strict=True):
            parameter.grad = (total + deviation * torch.randn_like(total)) / (SAMPLE_RATE * len(examples))
        for module in model.modules():
            if isinstance(module, nn.Embedding) and module.padding_idx is not None and module.weight.requires_grad:
                module.weight.grad[module.padding_idx] = 0
        optimizer.step()
    return model
