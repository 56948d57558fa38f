"""Turn any loss of a head's outputs into a likelihood. Shape suffixes: N records, O outputs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np

from ...metrics.ranks import Booleans, Floats
from .lbfgs import minimise

Family = Literal["normal", "sigmoid", "softmax"]
Loss = Callable[[Floats], tuple[float, Floats]]  # from the outputs to the summed loss and its gradient

MIN_CASES = 5
STEP = 0.1  # of finite differences, in units; it also gives the absolute error a curvature
MAX_DIFFERENCES = 8  # further outputs share them
MAX_RESCALINGS = 12
KINK = 1e-3  # a relative step off the constant, which may be the median of many equal targets
TRUST = 0.5  # the gradients of a fit to few cases understate its errors


@dataclass(frozen=True, eq=False)
class Likelihood:
    """A site's records, as a function of their outputs.

    Attributes:
        loss: The negative log likelihood.
        constant_O: The outputs that are expected without a model.
        unit_O: The scale of each output's priors.
        is_kept_O: The outputs about which the records say too little. They keep the federated model's values.
        trust: The share of an estimated precision that counts. It is 0 if the loss is known to need no factor.
    """

    loss: Loss
    constant_O: Floats
    unit_O: Floats
    is_kept_O: Booleans
    trust: float

    def measure_precision(self, outputs_NO: Floats) -> float:
        """Return the factor with which the loss's squared gradient equals its curvature, as in a log likelihood."""
        curvature = self.trust * measure_curvature(self.loss, outputs_NO, np.diag(self.unit_O)).sum()
        return float(np.fmax(1, curvature / (1e-12 + np.sum((self.loss(outputs_NO)[1] * self.unit_O) ** 2))))


def compute_likelihood(family: Family, outputs_NO: Floats, targets_NO: Floats) -> tuple[float, Floats, Floats]:
    """Return the negative log likelihood, its gradient, and the expected targets."""
    if family == "normal":
        means_NO = outputs_NO
        losses_NO = (outputs_NO - targets_NO) ** 2 / 2
    elif family == "sigmoid":
        normalisers_NO = np.logaddexp(0, outputs_NO)
        means_NO = np.exp(outputs_NO - normalisers_NO)
        losses_NO = normalisers_NO - targets_NO * outputs_NO
    else:
        shifted_NO = outputs_NO - outputs_NO.max(axis=1, keepdims=True)
        odds_NO = np.exp(shifted_NO)
        sums_N1 = odds_NO.sum(axis=1, keepdims=True)
        means_NO = odds_NO / sums_N1
        losses_NO = targets_NO * (np.log(sums_N1) - shifted_NO)
    return float(np.nansum(losses_NO)), np.nan_to_num(means_NO - targets_NO), means_NO


def build_likelihood(family: Family, outputs_NO: Floats, targets_NO: Floats) -> Likelihood:
    """Return the likelihood of a standard loss, which needs no pass through the task's code."""
    constant_O, unit = np.zeros(outputs_NO.shape[1]), 1.0
    if family == "normal":
        constant_O, unit = np.nanmean(targets_NO, axis=0), float(np.nanstd(targets_NO)) or 1.0

    def loss(outputs_NO: Floats) -> tuple[float, Floats]:
        value, gradient_NO, _ = compute_likelihood(family, outputs_NO, targets_NO)
        return value / unit**2, gradient_NO / unit**2

    is_kept_O = find_scarce_labels(outputs_NO, targets_NO) & (family == "sigmoid")
    return Likelihood(loss, constant_O, np.full(len(constant_O), unit), is_kept_O, float(family == "normal"))


def find_scarce_labels(logits_NO: Floats, targets_NO: Floats) -> Booleans:
    """Return which of several labels have few cases, or few other records, and are not expected to have more."""
    risks_NO = compute_likelihood("sigmoid", logits_NO, targets_NO)[2] + 0 * targets_NO  # NaN if it is unknown
    pairs = (risks_NO, targets_NO), (1 - risks_NO, 1 - targets_NO)
    counts_O = np.nansum(pairs, axis=2).max(axis=1).min(axis=0)
    return np.asarray((counts_O < MIN_CASES) & (len(counts_O) > 1))


def estimate_likelihood(loss: Loss, federated_NO: Floats) -> Likelihood | None:
    """Scale any loss to a log likelihood around its best constant. Return None if it has no such scale."""

    def objective(constant_O: Floats) -> tuple[float, Floats]:
        value, gradient_NO = loss(constant_O + 0 * federated_NO)
        return value, gradient_NO.sum(axis=0)

    constant_O, lowest = minimise(objective, federated_NO.mean(axis=0), 100, 0)
    constant_NO = constant_O + 0 * federated_NO
    gradient_NO = loss(constant_NO)[1]
    # Unless records pull an output both ways, as cases and other patients do, its best value may be infinite.
    pulls_2NO = [sign * loss(constant_NO + sign * KINK * (1 + np.abs(constant_O)))[1] > 0 for sign in (-1, 1)]
    is_kept_O = np.sum(pulls_2NO, axis=1).min(axis=0) < MIN_CASES
    if is_kept_O.all():
        is_informative = gradient_NO.any() or lowest < loss(federated_NO)[0]
        return Likelihood(loss, constant_O, np.ones(len(constant_O)), is_kept_O, 0) if is_informative else None
    is_fitted_O = ~is_kept_O
    squares_O = (gradient_NO**2).sum(axis=0)[is_fitted_O]
    counts_O = np.count_nonzero(gradient_NO, axis=0)[is_fitted_O]
    unit_O = np.where(is_kept_O & (federated_NO.std(axis=0) > 0), federated_NO.std(axis=0), 1.0)
    for _ in range(MAX_RESCALINGS):  # the differences need the unit, which is the standard error from one record
        curvature_O = (measure_curvature(loss, constant_NO, np.diag(unit_O)).sum(axis=0) / unit_O**2)[is_fitted_O]
        with np.errstate(all="ignore"):
            dispersion = np.mean(squares_O / curvature_O)
            change_O = np.sqrt(dispersion * counts_O / curvature_O) / unit_O[is_fitted_O]
        if np.allclose(change_O, 1, atol=0.3):
            break
        unit_O[is_fitted_O] *= np.clip(change_O, 1e-2, 1e2) ** 0.75  # a full step can oscillate
    else:
        return None

    def scaled(outputs_NO: Floats) -> tuple[float, Floats]:
        value, gradient_NO = loss(np.where(is_kept_O, federated_NO, outputs_NO))
        return value / dispersion, gradient_NO * is_fitted_O / dispersion

    return Likelihood(scaled, constant_O, unit_O, is_kept_O, TRUST)


def measure_curvature(loss: Loss, outputs_NO: Floats, axes_OO: Floats) -> Floats:
    """Return each record's second derivative along each column of ``axes_OO``.

    The steps have random signs, because a loss such as Cox's ignores a step that all records share.
    """
    signs_NO = np.random.default_rng(0).choice([-1.0, 1.0], outputs_NO.shape)
    turn_O = np.arange(len(axes_OO)) % MAX_DIFFERENCES
    curvature_NO = np.zeros(outputs_NO.shape)
    for turn in np.unique(turn_O):
        moves_NO = signs_NO * (turn_O == turn)
        step_NO = STEP * moves_NO @ axes_OO.T
        change_NO = loss(outputs_NO + step_NO)[1] - loss(outputs_NO - step_NO)[1]
        curvature_NO += moves_NO * (change_NO @ axes_OO) / (2 * STEP)
    return np.where(np.isfinite(curvature_NO), curvature_NO, 0).clip(min=0)
