"""A site's Bayesian regression, with the federated model as a prior. See docs/design/adaptation.md.

Shape suffixes: N records, F features, O outputs, P principal components, D parameters.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from ...core.counts.ranks import Floats
from .lbfgs import minimise

Family = Literal["normal", "sigmoid", "softmax"]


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
    """Records with the federated model's outputs. A class is one-hot, and an unknown target is NaN."""

    features_NF: Floats
    outputs_NO: Floats
    targets_NO: Floats


@dataclass(frozen=True, eq=False)
class Combination:
    """A multiple of the federated model's outputs, plus a linear function of the features."""

    factor: float
    weights_FO: Floats
    bias_O: Floats

    def __call__(self, features_NF: Floats, outputs_NO: Floats) -> Floats:
        return np.asarray(self.factor * outputs_NO + features_NF @ self.weights_FO + self.bias_O)


def combine(shares: Floats | list[float], parts: list[Combination]) -> Combination:
    """Return a weighted sum."""
    fields = zip(*((part.factor, part.weights_FO, part.bias_O) for part in parts), strict=True)
    factor, weights_FO, bias_O = (np.tensordot(shares, np.array(field), 1) for field in fields)
    return Combination(float(factor), weights_FO, bias_O)


def measure_spread(outputs_NO: Floats) -> float:
    """Return the RMS distance of the outputs from their means."""
    return float(np.sqrt(outputs_NO.var(axis=0).mean()))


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


class Regression:
    """Fits a site's training records.

    Args:
        family: The likelihood.
        records: The training records.
        weight: The number of people per record, so that several records of one person are no stronger evidence.
        guess_FO: The federated model's coefficients, as far as they are known. Features that the site lacks keep them.
    """

    def __init__(self, family: Family, records: Records, weight: float, guess_FO: Floats) -> None:
        features_NF, outputs_NO, targets_NO = records
        self._family = family
        self._records = records
        self._weight = weight
        self._unit = (float(np.nanstd(targets_NO)) or 1.0) if family == "normal" else 1.0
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
        mean_O = np.nanmean(targets_NO, axis=0) if family == "normal" else 0 * self._linear.bias_O
        self._own_fits = self._fit_all(Combination(0, 0 * guess_FO, mean_O), IGNORING)
        self.alone = _average_by_evidence(self._own_fits)

    def average(self, *, is_linear: bool) -> Combination:
        """Average over all priors, and add a share of the federated model's nonlinear part."""
        features_NF, outputs_NO, targets_NO = self._records
        fits = self._own_fits + self._fit_all(self._linear, TRUSTING) + self._fit_all(self._linear, DOUBTING)
        parts = [_average_by_evidence(fits), self.alone]
        # With few cases, the site's own fit is nearly constant, and its full share would only flatten the risks.
        spread, own_spread = (measure_spread(part(features_NF, outputs_NO)) for part in parts)
        own_share = OWN_SHARE * min(1, own_spread / (min(spread, self._unit) or 1))
        start = combine([1 - own_share, own_share], parts)
        if is_linear:
            return start
        nonlinear = Combination(1, -self._linear.weights_FO, -self._linear.bias_O)
        start_NO, nonlinear_NO = (part(features_NF, outputs_NO) for part in (start, nonlinear))
        noise = 1.0
        if self._family == "normal":  # its deviation is at most that of the better model's errors
            errors = (np.sqrt(np.nanmean((one - targets_NO) ** 2)) for one in (start_NO, outputs_NO))
            noise = max(min(errors), 1e-6 * self._unit)
        mean, deviation = NONLINEAR_SHARE

        def objective(point_D: Floats) -> tuple[float, Floats]:
            moved_NO = start_NO + (mean + deviation * point_D) * nonlinear_NO
            loss, errors_NO, _ = compute_likelihood(self._family, moved_NO / noise, targets_NO / noise)
            gradient = deviation * np.vdot(errors_NO, nonlinear_NO) / noise
            return self._weight * loss + float(point_D @ point_D) / 2, self._weight * gradient + point_D

        share = mean + deviation * minimise(objective, np.zeros(1), 50, 1e-6)[0][0]
        return combine([1, np.clip(share, 0, 1)], [start, nonlinear])

    def _fit_all(self, centre: Combination, prior: Prior) -> list[tuple[float, Combination]]:
        fits = []
        for deviation in DEVIATIONS:
            fits.append(self._fit(centre, prior, deviation))
            if fits[-1][0] < max(evidence for evidence, _ in fits) - NEGLIGIBLE_EVIDENCE:
                break
        return fits

    def _fit(self, centre: Combination, prior: Prior, deviation: float) -> tuple[float, Combination]:
        """Return the log evidence and the posterior mode. The design is scaled for standard normal priors."""
        family, weight, unit = self._family, self._weight, self._unit
        targets_NO = self._records.targets_NO / unit
        centre_NO = centre(*self._records[:2]) / unit
        mean_O = centre_NO.mean(axis=0)
        slope_NO = prior.slope_deviation * (centre_NO - mean_O)
        offset_NO = mean_O + prior.slope * (centre_NO - mean_O)
        design_NP = np.column_stack(
            [deviation * self._components_NP, np.full(len(slope_NO), prior.intercept_deviation)]
        )
        # Dividing by the root of a rough curvature saves most steps.
        squares_D = np.append(np.repeat((design_NP**2).sum(axis=0), len(mean_O)), (slope_NO**2).sum())
        step_D = (1 + weight * squares_D * (1 if family == "normal" else 0.1 / len(mean_O))) ** -0.5

        def predict(point_D: Floats) -> Floats:
            return np.asarray(offset_NO + design_NP @ point_D[:-1].reshape(-1, len(mean_O)) + point_D[-1] * slope_NO)

        def objective(scaled_D: Floats) -> tuple[float, Floats]:
            point_D = step_D * scaled_D
            loss, errors_NO, _ = compute_likelihood(family, predict(point_D), targets_NO)
            gradient_D = np.append(design_NP.T @ errors_NO, (errors_NO * slope_NO).sum())
            return weight * loss + float(point_D @ point_D) / 2, step_D * (weight * gradient_D + point_D)

        point_D, loss = minimise(objective, 0 * step_D, 200, 1e-3)
        point_D = step_D * point_D
        if family == "normal":  # with the variance of the noise integrated out
            loss = weight * len(targets_NO) / 2 * math.log(loss + 1e-12)
        means_NO = compute_likelihood(family, predict(point_D), targets_NO)[2]
        evidence = -loss - self._log_determinant(design_NP, slope_NO, means_NO) / 2
        slope = prior.slope + prior.slope_deviation * point_D[-1]
        own_PO = unit * point_D[:-1].reshape(-1, len(mean_O))
        weights_FO = deviation * self._axes_FP @ own_PO[:-1]
        bias_O = (1 - slope) * unit * mean_O + prior.intercept_deviation * own_PO[-1] - self._centre_F @ weights_FO
        return evidence, combine([slope, 1], [centre, Combination(0, weights_FO, bias_O)])

    def _log_determinant(self, design_NP: Floats, slope_NO: Floats, means_NO: Floats) -> float:
        """Return that of the Hessian, for Laplace's approximation. It ignores the blocks that join two outputs."""
        variances_NO = means_NO * (1 - means_NO) if self._family == "sigmoid" else np.ones_like(means_NO)
        if self._family == "softmax":  # in this basis, those blocks are small, and 0 for two classes
            basis_OO = np.linalg.eigh(np.diag(means_NO.sum(axis=0)) - means_NO.T @ means_NO)[1]
            variances_NO = (means_NO @ basis_OO**2 - (means_NO @ basis_OO) ** 2).clip(min=0)
            slope_NO = slope_NO @ basis_OO
        roots_NO = np.sqrt(self._weight * variances_NO * ~np.isnan(self._records.targets_NO))
        total, complement = 0.0, 1.0  # the slope adds its Schur complement
        for roots_N, slope_N in zip(roots_NO.T, (roots_NO * slope_NO).T, strict=True):
            rows_NP = np.column_stack([design_NP * roots_N[:, None], slope_N])
            diagonal_P = np.linalg.cholesky(rows_NP.T @ rows_NP + np.eye(rows_NP.shape[1])).diagonal()
            total += 2 * np.log(diagonal_P[:-1]).sum()
            complement += diagonal_P[-1] ** 2 - 1
        return total + math.log(complement)


def _average_by_evidence(fits: list[tuple[float, Combination]]) -> Combination:
    evidence = np.array([one for one, _ in fits])
    shares = np.exp(evidence - evidence.max())
    return combine(shares / shares.sum(), [one for _, one in fits])


def _choose_scale(features_NF: Floats) -> Floats:
    """Return divisors that give a total variance of 1. They do not inflate a flag or a feature that hardly varies."""
    low_F, high_F, deviation_F = features_NF.min(axis=0), features_NF.max(axis=0), features_NF.std(axis=0)
    is_flag_F = ((features_NF == low_F) | (features_NF == high_F)).all(axis=0)
    typical = 0 if is_flag_F.all() else np.median(deviation_F[~is_flag_F])
    scale_F = np.where(is_flag_F, high_F - low_F, np.maximum(deviation_F, typical))
    scale_F[scale_F == 0] = 1
    return np.asarray(scale_F * (np.linalg.norm(deviation_F / scale_F) or 1))
