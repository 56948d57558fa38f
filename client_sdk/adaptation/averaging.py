"""Fit a site's regression to a network's features, and put the result back into the network's weights.

Shape suffixes: N records, F features, O outputs, D trainable values.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

import numpy as np

from ...metrics.ranks import Floats, Integers
from ...models.modelfile import Model
from .lbfgs import minimise
from .likelihood import Family, build_likelihood, estimate_likelihood
from .regression import Combination, Records, Regression, measure_spread
from .report import ALONE, FINE_TUNED

NUM_DISTILLED_POINTS = 4000
MAX_DISTILLATION_STEPS = 250
NUM_CHECKED_RECORDS = 256
MAX_MISMATCH = 0.3  # the RMS error of the written model, over the deviation of the outputs that it should have
STRAY_DISTANCE = 30.0  # in median distances from the centre; one code such as 999 must not set a column's scale
LEAST_SPREAD = 0.3  # in the likelihood's units; nearly constant outputs need no closer match


class Network(Protocol):
    """A federated model that ends in a linear layer, its head.

    Attributes:
        family: The likelihood of a standard loss, or None for any other.
        offset_O: What the loss's class weights add to the best outputs.
        is_linear: Whether the features are the head's inputs. Otherwise, they are those of the first trainable layer.
        is_whole: Whether the features depend on no trainable weight.
    """

    family: Family | None
    offset_O: Floats
    is_linear: bool
    is_whole: bool

    def read(self, model: Model, examples: Integers, *, held_out: bool = False) -> Records:
        """Run the task on some examples. The result has the features before any scaling."""
        ...

    def rescale(self, model: Model, inputs_NF: Floats) -> tuple[Model, Callable[[Floats], Floats]]:
        """Return the model with the scale of these inputs, if it can hold one, and the function that applies it."""
        ...

    def view_head(self, model: Model) -> tuple[Floats, Floats]:
        """Return writable views of the head's weights, with a row for each input, and of its bias."""
        ...

    def run(self, model: Model, inputs_NF: Floats) -> tuple[Floats, Callable[[Floats], Floats]]:
        """Return the outputs, and a function from their gradient to that of ``trainable_D``."""
        ...


def average(network: Network, federated: Model, initial: Model, examples: Integers, weight: float) -> dict[str, Model]:
    """Return the candidates that a regression gives, as far as the network can reproduce them."""
    examples = np.random.default_rng(0).permutation(examples)  # a loss may compare the examples of a batch
    raw_NF, outputs_NO, targets_NO, loss = network.read(federated, examples)
    outputs_NO = outputs_NO - network.offset_O
    if not outputs_NO.size or not np.isfinite(outputs_NO).all():
        return {}
    likelihood = build_likelihood(network.family, outputs_NO, targets_NO) if network.family else None
    likelihood = estimate_likelihood(loss, outputs_NO) if loss else likelihood
    if likelihood is None:
        return {}
    is_kept_O, unit_O = likelihood.is_kept_O, likelihood.unit_O
    # Another scale would change the kept outputs. No records leave the common one.
    rescaled, encode = network.rescale(federated, raw_NF * np.nan if is_kept_O.any() else raw_NF)
    features_NF = encode(raw_NF)
    if not np.isfinite(features_NF).all():
        return {}
    guess_FO = np.zeros((features_NF.shape[1], len(unit_O)))
    guess_FO += network.view_head(federated)[0] if network.is_linear else 0
    regression = Regression(likelihood, features_NF, outputs_NO, weight, guess_FO)

    def restore_offset(fit: Combination) -> Combination:
        return replace(fit, bias_O=fit.bias_O + (1 - fit.factor) * network.offset_O)

    fit = regression.average(is_linear=network.is_linear)
    fit = Combination(np.where(is_kept_O, 1, fit.factor), fit.weights_FO * ~is_kept_O, fit.bias_O * ~is_kept_O)
    models = {}
    fits = {} if is_kept_O.all() else {FINE_TUNED: (restore_offset(fit), rescaled)}
    if network.is_whole:
        fits[ALONE] = restore_offset(regression.alone), replace(rescaled, trainable_D=initial.trainable_D)
    for name, (fit, start) in fits.items():
        if network.is_linear:
            model = _change_head(network, start, fit.factor, fit.weights_FO, fit.bias_O)
        else:
            inputs_NF = _mix_records(raw_NF)
            wanted_NO = fit(encode(inputs_NF), network.run(federated, inputs_NF)[0])
            model = _distil(network, start, inputs_NF, wanted_NO, unit_O)
        before, after = (network.read(one, examples[:NUM_CHECKED_RECORDS]) for one in (federated, model))
        errors_NO = (after.outputs_NO - fit(encode(after.features_NF), before.outputs_NO)) / unit_O
        spread = max(measure_spread(fit(features_NF, outputs_NO) / unit_O), LEAST_SPREAD)
        if not np.sqrt(np.mean(errors_NO**2)) <= MAX_MISMATCH * spread:
            break
        models[name] = model
    return models


def measure_columns(inputs_NF: Floats) -> tuple[Floats, Floats]:
    """Return each column's median, and its standard deviation without stray values. Both are NaN if it is empty."""
    with warnings.catch_warnings(action="ignore"):
        centre_F = np.nanmedian(inputs_NF, axis=0)
        distances_NF = np.abs(inputs_NF - centre_F)
        typical_F = np.nanmedian(np.where(distances_NF > 0, distances_NF, np.nan), axis=0)
        return centre_F, np.nanstd(np.where(distances_NF > STRAY_DISTANCE * typical_F, np.nan, inputs_NF), axis=0)


def _change_head(
    network: Network, model: Model, factor: Floats | float, weights_FO: Floats | float, bias_O: Floats
) -> Model:
    """Multiply the head by a factor, and add to it."""
    changed = replace(model, trainable_D=model.trainable_D.copy())
    for view, added in zip(network.view_head(changed), (weights_FO, bias_O), strict=True):
        view[:] = factor * view + added
    return changed


def _mix_records(inputs_NF: Floats) -> Floats:
    """Return records with some values of other records. A few real ones would not determine a network."""
    rng = np.random.default_rng(0)
    first_NF, second_NF = (inputs_NF[rng.integers(len(inputs_NF), size=NUM_DISTILLED_POINTS)] for _ in range(2))
    return np.where(rng.random(first_NF.shape) < rng.uniform(0, 0.5, (len(first_NF), 1)), second_NF, first_NF)


def _distil(network: Network, start: Model, inputs_NF: Floats, targets_NO: Floats, unit_O: Floats) -> Model:
    """Train all weights by least squares. The outputs are standardised meanwhile, because they may be in dollars."""
    mean_O = targets_NO.mean(axis=0)
    unit_O = unit_O * (measure_spread(targets_NO / unit_O) or 1.0)
    outputs_NO = network.run(start, inputs_NF)[0]
    factor = 0.5 / (measure_spread(outputs_NO) or 1.0)
    start = _change_head(network, start, factor, 0, -factor * outputs_NO.mean(axis=0))

    def objective(point_D: Floats) -> tuple[float, Floats]:
        outputs_NO, backward = network.run(replace(start, trainable_D=point_D.astype(np.float32)), inputs_NF)
        errors_NO = outputs_NO - (targets_NO - mean_O) / unit_O
        return float(np.mean(errors_NO**2)), backward(2 * errors_NO / errors_NO.size)

    point_D, _ = minimise(objective, start.trainable_D.astype(np.float64), MAX_DISTILLATION_STEPS, 1e-5)
    return _change_head(network, replace(start, trainable_D=point_D.astype(np.float32)), unit_O, 0, mean_O)
