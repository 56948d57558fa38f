"""A multilayer perceptron with ReLU in NumPy. Without hidden layers it is linear or logistic regression.

A layer is one matrix whose last row is the bias. Shape suffixes: R rows, I inputs, O outputs, C classes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Inputs = npt.NDArray[np.float32] | Floats

_BIAS_FRACTION = 0.7  # the most of the clip norm that the output bias takes


def list_shapes(widths: Sequence[int]) -> list[tuple[int, int]]:
    """Return the layers' shapes, given the widths from the input to the output."""
    return [(inputs + 1, outputs) for inputs, outputs in pairwise(widths)]


def initialise(widths: Sequence[int], seed: int) -> list[Floats]:
    """Return random hidden layers and an output layer of zeros."""
    rng, layers = np.random.default_rng(seed), [np.zeros(shape) for shape in list_shapes(widths)]
    for layer in layers[:-1]:
        layer[:-1] = rng.normal(0, (len(layer) - 1) ** -0.5, layer[:-1].shape)
    return layers


def forward(layers: Sequence[Floats], inputs_RI: Inputs) -> list[Floats]:
    """Return the input of every layer, followed by the outputs."""
    values = [np.asarray(inputs_RI, np.float64)]
    for index, layer in enumerate(layers, 1):
        outputs_RO = _multiply_rows(values[-1], layer[:-1]) + layer[-1]
        values.append(outputs_RO if index == len(layers) else np.maximum(outputs_RO, 0))
    return values


def log_probabilities(outputs_RO: Floats) -> Floats:
    """Return the log-softmax [R, C]. A single output is the logit of the second of two classes."""
    logits_RC = np.hstack([np.zeros_like(outputs_RO), outputs_RO]) if outputs_RO.shape[1] == 1 else outputs_RO
    shifted_RC = logits_RC - logits_RC.max(axis=1, keepdims=True)
    return np.asarray(shifted_RC - np.log(np.exp(shifted_RC).sum(axis=1, keepdims=True)))


def sum_gradients(
    layers: Sequence[Floats], inputs_RI: Inputs, targets_R: Floats, *, classifies: bool, clip_norm: float | None = None
) -> list[Floats]:
    """Return the sum of the rows' gradients of the cross-entropy, or of half the squared error.

    With ``clip_norm``, each row's gradient is first clipped to that L2 norm. A row's gradient of a layer is the outer
    product of the layer's input and error, so its norm is the product of theirs. A row whose target is NaN or whose
    gradient is not finite counts as zero.

    Clipping shortens the gradients of a rare class or a high cost most, which would lower the mean prediction. So the
    output bias comes first, and the rest is clipped to fit. The gradient of a classifier's bias is bounded anyway, and
    is only scaled by a constant.
    """
    with np.errstate(all="ignore"):
        *values, outputs_RO = forward(layers, inputs_RI)
        if classifies:
            probabilities_RC = np.exp(log_probabilities(outputs_RO))
            errors_RC = probabilities_RC - (targets_R[:, None] == np.arange(probabilities_RC.shape[1]))
            errors = [errors_RC[:, -outputs_RO.shape[1] :]]
        else:
            errors = [outputs_RO - targets_R[:, None]]
        for layer, value in zip(layers[:0:-1], values[:0:-1], strict=True):
            errors.insert(0, _multiply_rows(errors[0], layer[:-1].T) * (value > 0))
        pairs = list(zip(values, errors, strict=True))
        squares = [(_square_rows(value) + 1) * _square_rows(error) for value, error in pairs]
        valid_R = np.isfinite(sum(squares)) & ~np.isnan(targets_R)
        factors_R, bias_factors_R = np.ones(len(targets_R)), np.ones(len(targets_R))
        if clip_norm is not None:
            largest_R = np.sqrt(_square_rows(errors[-1]))
            if classifies:
                largest_R[:] = 1.0 if outputs_RO.shape[1] == 1 else math.sqrt(2)
            bias_factors_R = np.fmin(1, _BIAS_FRACTION * clip_norm / largest_R)
            squares[-1] = _square_rows(values[-1]) * _square_rows(errors[-1])
            room_R = clip_norm**2 - _square_rows(bias_factors_R[:, None] * errors[-1])
            factors_R = np.fmin(1, np.sqrt(room_R / sum(squares)))
    if not valid_R.all():
        pairs = [(value[valid_R], error[valid_R]) for value, error in pairs]
        factors_R, bias_factors_R = factors_R[valid_R], bias_factors_R[valid_R]
    scaled = ((value, error * factors_R[:, None]) for value, error in pairs)
    sums = [np.vstack([value.T @ error, error.sum(axis=0)]) for value, error in scaled]
    sums[-1][-1] = bias_factors_R @ pairs[-1][1]
    return sums


def _multiply_rows(values_RI: Floats, weights_IO: Floats) -> Floats:
    """Multiply each row on its own. In one product, the other records would change a row's rounding."""
    return np.asarray((np.ascontiguousarray(values_RI)[:, None] @ weights_IO)[:, 0])


def _square_rows(matrix: Floats) -> Floats:
    return np.asarray(np.einsum("ri,ri->r", matrix, matrix))
