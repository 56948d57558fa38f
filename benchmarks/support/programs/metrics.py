"""Quality metrics, for which higher is better."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor


class Metric(NamedTuple):
    """``score(predictions, targets)``, and the score ``constant(targets)`` of the best constant prediction."""

    name: str
    score: Callable[[Tensor, Tensor], float]
    constant: Callable[[Tensor], float]


def accuracy(logits: Tensor, labels: Tensor) -> float:
    return float((logits.argmax(1) == labels).float().mean())


def mean_auc(logits: Tensor, labels: Tensor) -> float:
    """Average the AUC over the columns, ignoring labels other than 0 and 1."""
    aucs = []
    for scores, truth in zip(logits.T, labels.T, strict=True):
        differences = scores[truth == 1, None] - scores[truth == 0]
        aucs.append(float(differences.sign().mean() + 1) / 2)
    return sum(aucs) / len(aucs)


def r_squared(predictions: Tensor, targets: Tensor) -> float:
    return float(1 - (predictions - targets).square().sum() / (targets - targets.mean(0)).square().sum())


def concordance(risks: Tensor, outcomes: Tensor) -> float:
    times, events = outcomes.unbind(1)
    comparable = (times[:, None] < times) & events[:, None].bool()
    return float((risks[:, None] - risks)[comparable].sign().mean() + 1) / 2


def dice(logits: Tensor, masks: Tensor) -> float:
    predicted = logits > 0
    return float(2 * (predicted * masks).sum() / (predicted.sum() + masks.sum()))


ACCURACY = Metric("accuracy", accuracy, lambda labels: float(labels.bincount().max() / len(labels)))
AUC = Metric("AUC", mean_auc, lambda _: 0.5)
R_SQUARED = Metric("R²", r_squared, lambda _: 0.0)
CONCORDANCE = Metric("concordance", concordance, lambda _: 0.5)
DICE = Metric("Dice", dice, lambda masks: dice(torch.ones_like(masks), masks))
