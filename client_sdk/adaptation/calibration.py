"""Recalibrate a classifier with one temperature and a bias per class (Alexandari et al. 2020).

Shape suffixes: P predictions, C classes, O outputs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from ...metrics.ranks import Floats, Integers
from ...models.layout import Role
from ...models.modelfile import Model
from .lbfgs import minimise
from .likelihood import Family, compute_likelihood, find_scarce_labels
from .scores import Classified, Learner

PRIOR = 0.3  # the L2 penalty, which keeps the bias of an absent class finite
MAX_STEPS = 500
TOLERANCE = 0.02  # in probability; it allows for half precision
NUM_CHECKED_GROUPS = 4


def recalibrate(learner: Learner, model: Model, groups: Sequence[Integers]) -> Model | None:
    """Return the model recalibrated on training examples, or None unless a layer is verified to give those outputs."""
    before = learner.score(model, groups).classified
    if before is None or not np.isfinite(before.logits_PO).all():
        return None
    scale, bias_O = fit_calibration(before)
    scale_O = np.full(len(bias_O), scale)
    if before.is_multilabel:
        is_kept_O = find_scarce_labels(before.logits_PO, before.targets_PC)
        scale_O[is_kept_O], bias_O[is_kept_O] = 1, 0
    expected = replace(before, logits_PO=scale_O * before.logits_PO + bias_O)
    expected_PC = expected.probabilities_PC[before.group_P < NUM_CHECKED_GROUPS]
    for folded in _fold(model, scale_O, bias_O):
        after = learner.score(folded, groups[:NUM_CHECKED_GROUPS]).classified
        if after is not None and np.allclose(after.probabilities_PC, expected_PC, rtol=0, atol=TOLERANCE):
            return folded
    return None


def fit_calibration(found: Classified) -> tuple[float, Floats]:
    """Return the factor and the biases of the logits that maximise the likelihood."""
    logits_PO = found.logits_PO
    targets_PO = found.targets_PC[:, -logits_PO.shape[1] :]
    family: Family = "sigmoid" if found.is_multilabel or logits_PO.shape[1] == 1 else "softmax"
    identity_D = np.append(1.0, np.zeros(logits_PO.shape[1]))

    def objective(point_D: Floats) -> tuple[float, Floats]:
        loss, errors_PO, _ = compute_likelihood(family, point_D[0] * logits_PO + point_D[1:], targets_PO)
        gradient_D = np.append(np.vdot(errors_PO, logits_PO), errors_PO.sum(axis=0))
        return loss + PRIOR * float(((point_D - identity_D) ** 2).sum()) / 2, gradient_D + PRIOR * (
            point_D - identity_D
        )

    point_D, _ = minimise(objective, 0 * identity_D, MAX_STEPS, 1e-11)  # saturated probabilities would be a poor start
    return float(point_D[0]), point_D[1:]


def _fold(model: Model, scale_O: Floats, bias_O: Floats) -> Iterator[Model]:
    """Yield the model with the calibration applied to each layer that has the shape of an output layer."""
    tensors = model.layout.of(Role.TRAINABLE)
    # Pruning and weight normalisation register the weight anew, and so after the bias.
    pairs = [ordered for pair in pairwise(tensors) for ordered in (pair[::-1], pair)]
    layers = [pair for pair in pairs if pair[0].shape[:1] == pair[1].shape == bias_O.shape]
    if tensors[-1].shape[1:] == bias_O.shape:  # a tabular model keeps its biases in the last row
        layers.append((tensors[-1], tensors[-1]))
    for weight, bias in reversed(layers):
        folded = replace(model, trainable_D=model.trainable_D.copy())
        arrays = folded.arrays()
        for name in {weight.name, bias.name}:
            values = arrays[name] if weight is bias else arrays[name].T
            values *= scale_O
        np.atleast_2d(arrays[bias.name])[-1] += bias_O
        yield folded
