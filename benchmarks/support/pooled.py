"""Ordinary training on pooled records: Adam with the best of several learning rates, and early stopping."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

MAX_EPOCHS, PATIENCE = 60, 5

Loss = Callable[[nn.Module, Any], Tensor]


def train_pooled(
    build: Callable[[], nn.Module],
    loss: Loss,
    batches: Iterable[Any],
    validation: Any,
    learning_rates: Sequence[float],
    max_epochs: int = MAX_EPOCHS,
) -> nn.Module:
    """Return the model with the lowest loss on the batch ``validation``, of all rates and epochs."""
    results = [_train(build(), loss, batches, validation, rate, max_epochs) for rate in learning_rates]
    return min(results, key=lambda result: result[0])[1]


def _train(
    model: nn.Module, loss: Loss, batches: Iterable[Any], validation: Any, rate: float, max_epochs: int
) -> tuple[float, nn.Module]:
    optimizer = torch.optim.Adam([one for one in model.parameters() if one.requires_grad], rate)
    best_loss, best_epoch, best_state = math.inf, 0, copy.deepcopy(model.state_dict())
    for epoch in range(max_epochs):
        model.train()
        for batch in batches:
            optimizer.zero_grad()
            loss(model, batch).backward()
            optimizer.step()
        with torch.no_grad():
            value = float(loss(model.eval(), validation))
        if value < best_loss:
            best_loss, best_epoch, best_state = value, epoch, copy.deepcopy(model.state_dict())
        if epoch - best_epoch >= PATIENCE:
            break
    model.load_state_dict(best_state)
    return best_loss, model
