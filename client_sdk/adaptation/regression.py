"""A site's Bayesian regression, with the federated model as a prior. See docs/design/adaptation.md.

Shape suffixes: N records, F features, O outputs, P principal components, D parameters.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...metrics.ranks import Floats
from .lbfgs import minimise
from .likelihood import Likelihood, Loss, measure_curvature


class Prior(NamedTuple):
    """The mean and the deviation of the factor on the federated outputs, and the deviation of the intercept."""

    slope: float
    slope_deviation: float
    intercept_deviation: float


IGNORING = Prior(0, 0, 3)
TRUSTING = Prior(1, 0.15, 0.2)
DOUBTING = Prior(1, 0.6, 2)
DEVIATIONS = 0.05 * 2.0 ** np.arange(12)  # of the change in an output that the site's own coefficients make
MAX_COMPONENTS = 512  # in the others, the site keeps the federated coefficients
NEGLIGIBLE_EVIDENCE = 8.0  # below the best log evidence
# The federation has trained on these records, so their evidence favours it. The site's own fit has up to this share.
OWN_SHARE = 0.4
# The prior mean and deviation of the share of the federated model's nonlinear part, which has most of DP-SGD's noise.
NONLINEAR_SHARE = (0.3, 0.3)


class Records(NamedTuple):
    """Records with the federated model's outputs. A class is one-hot, and an unknown target is NaN.

    Unless the task's loss is a standard one, there are no targets, and ``loss`` runs it on these records.
    """

    features_NF: Floats
    outputs_NO: Floats
    targets_NO: Floats
    loss: Loss | None = None


class _Fit(NamedTuple):
    """A posterior mode. By Laplace's approximation, its log evidence is minus the sum of the two numbers."""

    loss: float
    complexity: float
    model: Combination


@dataclass(frozen=True, eq=False)
class Combination:
    """A multiple of the federated model's outputs, plus a linear function of the features."""

    factor: Floats | float
    weights_FO: Floats
    bias_O: Floats

    def __call__(self, features_NF: Floats, outputs_NO: Floats) -> Floats:
        return np.asarray(self.factor * outputs_NO + features_NF @ self.weights_FO + self.bias_O)


def combine(shares: Floats | list[float], parts: list[Combination]) -> Combination:
    """Return a weighted sum."""
    fields = zip(*((part.factor, part.weights_FO, part.bias_O) for part in parts), strict=True)
    factor, weights_FO, bias_O = (np.tensordot(shares, np.array(field), 1) for field in fields)
    return Combination(factor, weights_FO, bias_O)


def measure_spread(outputs_NO: Floats) -> float:
    """Return the RMS distance of the outputs from their means."""
    return float(np.sqrt(outputs_NO.var(axis=0).mean()))


class Regression:
    """Fits a site's training records.

    Args:
        likelihood: That of the training records.
        features_NF: Their features.
        outputs_NO: The federated model's outputs.
        weight: The number of people per record, so that several records of one person are no stronger evidence.
        guess_FO: The federated model's coefficients, as far as they are known. Features that the site lacks keep them.
    """

    def __init__(
        self, likelihood: Likelihood, features_NF: Floats, outputs_NO: Floats, weight: float, guess_FO: Floats
    ) -> None:
        self._likelihood = likelihood
        self._records = features_NF, outputs_NO
        self._weight = weight
        constant_NO = likelihood.constant_O + 0 * outputs_NO
        self._curvature = measure_curvature(likelihood.loss, constant_NO, np.diag(likelihood.unit_O)).mean()
        self._centre_F = features_NF.mean(axis=0)
        scaled_NF = (features_NF - self._centre_F) / (scale_F := _choose_scale(features_NF))
        variances_P, axes_FP = np.linalg.eigh(scaled_NF.T @ scaled_NF)
        is_kept_P = variances_P > variances_P[:-MAX_COMPONENTS].max(initial=1e-8)
        self._axes_FP = axes_FP[:, is_kept_P] / scale_F[:, None]
        self._components_NP = scaled_NF @ axes_FP[:, is_kept_P]
        ridge_P1 = variances_P[is_kept_P, None] + 1 / len(scale_F)
        weights_FO = guess_FO + self._axes_FP @ (
            self._components_NP.T @ (outputs_NO - features_NF @ guess_FO) / ridge_P1
        )
        self._linear = Combination(0, weights_FO, outputs_NO.mean(axis=0) - self._centre_F @ weights_FO)
        self._own_fits = self._fit_all(Combination(0, 0 * guess_FO, likelihood.constant_O), IGNORING)
        best = min(self._own_fits, key=lambda fit: fit.loss + fit.complexity)
        self._precision = likelihood.measure_precision(best.model(*self._records))
        self.alone = self._average_by_evidence(self._own_fits)

    def average(self, *, is_linear: bool) -> Combination:
        """Average over all priors, and add a share of the federated model's nonlinear part."""
        likelihood = self._likelihood
        fits = self._own_fits + self._fit_all(self._linear, TRUSTING) + self._fit_all(self._linear, DOUBTING)
        parts = [self._average_by_evidence(fits), self.alone]
        # With few cases, the site's own fit is nearly constant, and its full share would only flatten the risks.
        spread, own_spread = (measure_spread(part(*self._records) / likelihood.unit_O) for part in parts)
        own_share = OWN_SHARE * min(1, own_spread / (min(spread, 1) or 1))
        start = combine([1 - own_share, own_share], parts)
        if is_linear:
            return start
        nonlinear = Combination(1, -self._linear.weights_FO, -self._linear.bias_O)
        start_NO, nonlinear_NO = (part(*self._records) for part in (start, nonlinear))
        # The noise is at most the better model's error.
        weight = self._weight * max(map(likelihood.measure_precision, (start_NO, self._records[1])))
        mean, deviation = NONLINEAR_SHARE

        def objective(point_D: Floats) -> tuple[float, Floats]:
            loss, errors_NO = likelihood.loss(start_NO + (mean + deviation * point_D) * nonlinear_NO)
            gradient = deviation * np.vdot(errors_NO, nonlinear_NO)
            return weight * loss + float(point_D @ point_D) / 2, weight * gradient + point_D

        share = mean + deviation * minimise(objective, np.zeros(1), 50, 1e-4)[0][0]
        return combine([1, np.clip(share, 0, 1)], [start, nonlinear])

    def _fit_all(self, centre: Combination, prior: Prior) -> list[_Fit]:
        fits = []
        for deviation in DEVIATIONS:
            fits.append(self._fit(centre, prior, deviation))
            costs = [fit.loss + fit.complexity for fit in fits]
            if not costs[-1] < min(costs) + NEGLIGIBLE_EVIDENCE:
                break
        return fits

    def _fit(self, centre: Combination, prior: Prior, deviation: float) -> _Fit:
        """Find the posterior mode. The design is scaled for standard normal priors."""
        weight, unit_O = self._weight, self._likelihood.unit_O
        centre_NO = centre(*self._records)
        mean_O = centre_NO.mean(axis=0)
        slope_NO = prior.slope_deviation * (centre_NO - mean_O) / unit_O
        offset_NO = mean_O + prior.slope * (centre_NO - mean_O)
        design_NP = np.column_stack(
            [deviation * self._components_NP, np.full(len(slope_NO), prior.intercept_deviation)]
        )
        # Dividing by the root of a rough curvature saves most steps.
        squares_D = np.append(np.repeat((design_NP**2).sum(axis=0), len(mean_O)), (slope_NO**2).sum())
        step_D = (1 + weight * squares_D * self._curvature) ** -0.5

        def predict(point_D: Floats) -> Floats:
            change_NO = design_NP @ point_D[:-1].reshape(-1, len(mean_O)) + point_D[-1] * slope_NO
            return np.asarray(offset_NO + unit_O * change_NO)

        def objective(scaled_D: Floats) -> tuple[float, Floats]:
            point_D = step_D * scaled_D
            loss, errors_NO = self._likelihood.loss(predict(point_D))
            gradient_D = np.append(design_NP.T @ errors_NO * unit_O, np.vdot(errors_NO * unit_O, slope_NO))
            return weight * loss + float(point_D @ point_D) / 2, step_D * (weight * gradient_D + point_D)

        point_D, loss = minimise(objective, 0 * step_D, 200, 1e-3)
        point_D = step_D * point_D
        slope = prior.slope + prior.slope_deviation * point_D[-1]
        own_PO = unit_O * point_D[:-1].reshape(-1, len(mean_O))
        weights_FO = deviation * self._axes_FP @ own_PO[:-1]
        bias_O = (1 - slope) * mean_O + prior.intercept_deviation * own_PO[-1] - self._centre_F @ weights_FO
        model = combine([slope, 1], [centre, Combination(0, weights_FO, bias_O)])
        with suppress(np.linalg.LinAlgError):  # the federated outputs may overflow the loss
            return _Fit(loss, self._log_determinant(design_NP, slope_NO, predict(point_D)) / 2, model)
        return _Fit(math.inf, 0, model)

    def _log_determinant(self, design_NP: Floats, slope_NO: Floats, outputs_NO: Floats) -> float:
        """Return that of the Hessian. It ignores the blocks that join two outputs, in a basis where they are small."""
        loss, unit_O = self._likelihood.loss, self._likelihood.unit_O
        errors_NO = loss(outputs_NO)[1] * unit_O
        basis_OO = np.linalg.eigh(errors_NO.T @ errors_NO)[1]
        roots_NO = np.sqrt(self._weight * measure_curvature(loss, outputs_NO, unit_O[:, None] * basis_OO))
        total, complement = 0.0, 1.0  # the slope adds its Schur complement
        for roots_N, slope_N in zip(roots_NO.T, (roots_NO * (slope_NO @ basis_OO)).T, strict=True):
            rows_NP = np.column_stack([design_NP * roots_N[:, None], slope_N])
            diagonal_P = np.linalg.cholesky(rows_NP.T @ rows_NP + np.eye(rows_NP.shape[1])).diagonal()
            total += 2 * np.log(diagonal_P[:-1]).sum()
            complement += diagonal_P[-1] ** 2 - 1
        return total + math.log(complement)

    def _average_by_evidence(self, fits: list[_Fit]) -> Combination:
        evidence = np.nan_to_num([-self._precision * fit.loss - fit.complexity for fit in fits], nan=-np.inf)
        shares = np.exp(evidence - evidence.max())
        return combine(shares / shares.sum(), [fit.model for fit in fits])


def _choose_scale(features_NF: Floats) -> Floats:
    """Return divisors that give a total variance of 1. They do not inflate a flag or a feature that hardly varies."""
    low_F, high_F, deviation_F = features_NF.min(axis=0), features_NF.max(axis=0), features_NF.std(axis=0)
    is_flag_F = ((features_NF == low_F) | (features_NF == high_F)).all(axis=0)
    typical = 0 if is_flag_F.all() else np.median(deviation_F[~is_flag_F])
    scale_F = np.where(is_flag_F, high_F - low_F, np.maximum(deviation_F, typical))
    scale_F[scale_F == 0] = 1
    return np.asarray(scale_F * (np.linalg.norm(deviation_F / scale_F) or 1))
