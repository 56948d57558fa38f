"""Recalibrate a classifier with one temperature and a bias per class (Alexandari et al. 2020).

Shape suffixes: P predictions, C classes, O outputs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from ...core.counts.ranks import Floats, Integers
from ...models.layout import Role
from ...models.modelfile import Model
from .scores import Classified, Learner

PRIOR = 0.3  # the L2 penalty, which keeps the bias of an absent class finite
NUM_ITERATIONS = 30
TOLERANCE = 0.02  # in probability; it allows for half precision
NUM_CHECKED_GROUPS = 4


def recalibrate(learner: Learner, model: Model, groups: Sequence[Integers]) -> Model | None:
    """Return the model recalibrated on training examples, or None unless a layer is verified to give those outputs."""
    before = learner.score(model, groups).classified
    if before is None or not np.isfinite(before.logits_PO).all():
        return None
    scale, bias_O = fit_calibration(before)
    expected_PC = _apply(before, scale, bias_O).probabilities_PC[before.group_P < NUM_CHECKED_GROUPS]
    for folded in _fold(model, scale, bias_O):
        after = learner.score(folded, groups[:NUM_CHECKED_GROUPS]).classified
        if after is not None and np.allclose(after.probabilities_PC, expected_PC, rtol=0, atol=TOLERANCE):
            return folded
    return None


def fit_calibration(found: Classified) -> tuple[float, Floats]:
    """Return the factor and the biases of the logits that maximise the likelihood, by damped Newton steps."""
    num_outputs = found.logits_PO.shape[1]
    targets_PO = found.targets_PC[:, -num_outputs:]
    logits_PO = found.logits_PO
    identity = np.append(1.0, np.zeros(num_outputs))
    values = np.zeros_like(identity)  # saturated probabilities would have no curvature
    for _ in range(NUM_ITERATIONS):
        p_PO = _apply(found, values[0], values[1:]).probabilities_PC[:, -num_outputs:] * ~np.isnan(targets_PO)
        errors_PO = p_PO - np.nan_to_num(targets_PO)
        if found.is_multilabel:
            slopes_PO = p_PO * (1 - p_PO) * logits_PO
            curvature_OO = np.diag((p_PO * (1 - p_PO)).sum(axis=0))
        else:
            slopes_PO = p_PO * (logits_PO - (p_PO * logits_PO).sum(axis=1, keepdims=True))
            curvature_OO = np.diag(p_PO.sum(axis=0)) - p_PO.T @ p_PO
        mixed_1O = slopes_PO.sum(axis=0, keepdims=True)
        hessian = np.block([[(slopes_PO * logits_PO).sum(), mixed_1O], [mixed_1O.T, curvature_OO]])
        gradient = np.append((errors_PO * logits_PO).sum(), errors_PO.sum(axis=0)) + PRIOR * (values - identity)
        step = np.linalg.solve(hessian + PRIOR * np.eye(len(values)), gradient)
        values -= step / max(1.0, np.abs(step[0] * logits_PO + step[1:]).mean(axis=0).max())
    return float(values[0]), values[1:]


def _apply(found: Classified, scale: float, bias_O: Floats) -> Classified:
    return replace(found, logits_PO=scale * found.logits_PO + bias_O)


def _fold(model: Model, scale: float, bias_O: Floats) -> Iterator[Model]:
    """Yield the model with the calibration applied to each layer that has the shape of an output layer."""
    tensors = model.layout.of(Role.TRAINABLE)
    layers = [pair for pair in pairwise(tensors) if pair[0].shape[:1] == pair[1].shape == bias_O.shape]
    if tensors[-1].shape[1:] == bias_O.shape:  # a tabular model keeps its biases in the last row
        layers.append((tensors[-1], tensors[-1]))
    for weight, bias in reversed(layers):
        folded = replace(model, trainable_D=model.trainable_D.copy())
        arrays = folded.arrays()
        for name in {weight.name, bias.name}:
            arrays[name] *= scale
        np.atleast_2d(arrays[bias.name])[-1] += bias_O
        yield folded
