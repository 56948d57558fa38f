"""The Kaplan-Meier estimator and the log-rank test, from exact or noisy counts on a time grid.

The counts have one slot per grid time and a last one for the records that complete the grid. ``deviation`` is the σ
of the noise in each count. Its effect is added to the sampling variance by the delta method.
Shape suffixes: G groups, K time slots, T grid times at which a curve is defined.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ..method import Floats
from .noise import MIN_SIGNAL, Z_95

_HALF = 0.5 + 1e-12  # a product that is 1/2 may be rounded up


@dataclass(frozen=True, slots=True, eq=False)
class Curve:
    """Survival with a pointwise 95% interval, at the first grid times."""

    survival_T: Floats
    low_T: Floats
    high_T: Floats

    def find_median(self) -> tuple[int | None, int | None, int | None]:
        """Return the slots of the median and of the ends of its interval, each None if it is not reached."""
        # A noisy band can rise again, so the upper end is where it stays at or below 1/2.
        high_T = np.maximum.accumulate(self.high_T[::-1])[::-1]
        median, low, high = (np.flatnonzero(one <= _HALF) for one in (self.survival_T, self.low_T, high_T))
        return _get_first(median), _get_first(low), _get_first(high)


@dataclass(frozen=True, slots=True)
class LogRank:
    """The result of a log-rank test.

    Attributes:
        statistic: The χ² statistic.
        df: Its degrees of freedom.
        min_expected: The fewest events that a group is expected to have.
        noise_share: The noise's share of the variance of observed minus expected events, summed over the groups.
    """

    statistic: float
    df: int
    min_expected: float
    noise_share: float


def count_at_risk(events: Floats, censored: Floats) -> Floats:
    """Return the number of records in each slot or a later one. Slots are the last axis."""
    at_risk: Floats = (events + censored)[..., ::-1].cumsum(axis=-1)[..., ::-1]
    return at_risk


def estimate_curve(events_K: Floats, censored_K: Floats) -> Curve:
    """Return the curve while records are at risk, with Greenwood's variance on the log(-log) scale."""
    at_risk_K = count_at_risk(events_K, censored_K)
    length = _count_leading(at_risk_K[:-1] > 0)
    events_T, at_risk_T = events_K[:length], at_risk_K[:length]
    survival_T = np.cumprod(1 - events_T / at_risk_T, dtype=np.float64)
    variance_T = np.cumsum(events_T / (at_risk_T * np.maximum(at_risk_T - events_T, 1)))
    # At 0 and 1 the scale is undefined, and the interval is that point.
    log_T = np.log(np.where((survival_T > 0) & (survival_T < 1), survival_T, 0.5))
    power_T = np.exp(Z_95 * np.sqrt(variance_T) / -log_T)
    return Curve(survival_T, survival_T**power_T, survival_T ** (1 / power_T))


def estimate_noisy_curve(events_K: Floats, censored_K: Floats, deviation: float) -> Curve:
    """Return the curve while the number at risk stands out from the noise, with an interval on the log scale.

    Negative counts are used as they are, because clipping each one would bias the curve downwards.
    """
    at_risk_K = count_at_risk(events_K, censored_K)
    num_terms_K = _count_terms(len(events_K))
    is_clear_K = np.minimum(at_risk_K, at_risk_K - events_K) > MIN_SIGNAL * deviation * np.sqrt(num_terms_K)
    length = _count_leading(is_clear_K[:-1])
    at_risk_T, surviving_T = at_risk_K[:length], (at_risk_K - events_K)[:length]
    log_T = np.cumsum(np.log(surviving_T / at_risk_T))
    # Greenwood's sum is also the derivative of the logarithm by the count of a later slot.
    greenwood_T = np.cumsum(1 / surviving_T - 1 / at_risk_T)
    squares_T = np.cumsum(greenwood_T**2 + (greenwood_T - 1 / surviving_T) ** 2)
    squares_T += greenwood_T**2 * (num_terms_K[:length] - 2)
    margin_T = Z_95 * np.sqrt(np.maximum(greenwood_T, 0) + deviation**2 * squares_T)
    falling_T = (np.minimum.accumulate(log_T) + np.maximum.accumulate(log_T[::-1])[::-1]) / 2
    logs = falling_T, np.minimum(log_T - margin_T, falling_T), np.maximum(log_T + margin_T, falling_T)
    return Curve(*(np.exp(np.minimum(one, 0)) for one in logs))


def compute_log_rank(events_GK: Floats, censored_GK: Floats, deviation: float) -> LogRank | None:
    """Return the log-rank test of equal survival in all groups, or None if no event can be compared."""
    num_groups, num_slots = events_GK.shape
    at_risk_GK = count_at_risk(events_GK, censored_GK)
    noise_K = deviation * np.sqrt(num_groups * _count_terms(num_slots))
    length = _count_leading((at_risk_GK.sum(axis=0) > np.maximum(MIN_SIGNAL * noise_K, 1))[:-1])
    if length == 0:
        return None
    events_T, at_risk_T = events_GK[:, :length].sum(axis=0), at_risk_GK[:, :length].sum(axis=0)
    shares_GT = at_risk_GK[:, :length] / at_risk_T
    expected_G = shares_GT @ events_T
    excess_G = events_GK[:, :length].sum(axis=1) - expected_G

    # The square of a noisy count is too large by the noise's variance.
    weights_T = (events_T * (at_risk_T - events_T) + num_groups * deviation**2) / (at_risk_T - 1)
    covariance_GG = np.diag(shares_GT @ weights_T) - (shares_GT * weights_T) @ shares_GT.T
    noise_GG = np.zeros((num_groups, num_groups))
    if deviation:
        variances_G, axes_GG = np.linalg.eigh(covariance_GG)
        covariance_GG = (axes_GG * np.maximum(variances_G, 0)) @ axes_GG.T
        noise_GG += deviation**2 * _propagate_noise(shares_GT, events_T / at_risk_T, num_slots)
        covariance_GG += noise_GG

    variances_G, axes_GG = np.linalg.eigh(covariance_GG[:-1, :-1])
    is_informative_G = variances_G > 1e-9
    if not is_informative_G.any():
        return None
    statistic = ((excess_G[:-1] @ axes_GG)[is_informative_G] ** 2 / variances_G[is_informative_G]).sum()
    noise_share = float(np.trace(noise_GG) / np.trace(covariance_GG))
    return LogRank(float(statistic), int(is_informative_G.sum()), float(expected_G.min()), noise_share)


def _propagate_noise(shares_GT: Floats, hazards_T: Floats, num_slots: int) -> Floats:
    """Return the covariance of the groups' observed minus expected events, for noise of variance 1."""
    num_groups, length = shares_GT.shape
    direct_GGT = np.eye(num_groups)[:, :, None] - shares_GT[:, None, :]
    by_censored_GGT = -np.cumsum(direct_GGT * hazards_T, axis=2)
    by_later_GG = by_censored_GGT[:, :, -1] * np.sqrt(2 * (num_slots - length))
    derivatives = (direct_GGT + by_censored_GGT, by_censored_GGT, by_later_GG)
    jacobian = np.hstack([one.reshape(num_groups, -1) for one in derivatives])
    covariance_GG: Floats = jacobian @ jacobian.T
    return covariance_GG


def estimate_rounding_bias(events_K: Floats, censored_K: Floats, rounded_K: Floats, curve: Curve) -> Floats:
    """Estimate how far rounding times up raises the curve, by comparing it with the actuarial estimate.

    In that estimate, censored records with a rounded time, ``rounded_K``, are at risk for half of their slot.
    """
    length = len(curve.survival_T)
    at_risk_T, events_T = count_at_risk(events_K, censored_K)[:length], events_K[:length]
    exposed_T = np.maximum(at_risk_T - rounded_K[:length] / 2, at_risk_T / 2)
    ratios_T = np.maximum(1 - events_T / exposed_T, 1e-9) / np.maximum(1 - events_T / at_risk_T, 1e-9)
    bias_T: Floats = curve.survival_T * (1 - np.cumprod(ratios_T))
    return bias_T


def _count_terms(num_slots: int) -> Floats:
    """Return how many noisy counts add up to the number at risk in each slot."""
    return np.arange(2 * num_slots, 0, -2, dtype=np.float64)


def _count_leading(flags: npt.NDArray[np.bool_]) -> int:
    return int(np.logical_and.accumulate(flags).sum())


def _get_first(indices: npt.NDArray[np.intp]) -> int | None:
    return int(indices[0]) if len(indices) else None
