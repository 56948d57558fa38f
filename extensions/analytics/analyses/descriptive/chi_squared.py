"""Chi-squared tests and the table that reports them. Shape suffixes: I rows, J columns."""

from __future__ import annotations

import numpy as np

from ..method import Floats
from ..results import Heading

MIN_EXPECTED = 5  # below this expected count, the chi-squared distribution is a poor approximation
MAX_NOISE_SHARE = 0.5  # above this share of the variance, the noise costs more than losing half of the records
TEST_HEADINGS = (
    Heading(key="test", label="Test", format="text"),
    Heading(key="statistic", label="χ²"),
    Heading(key="df", label="df", format="count"),
    Heading(key="p_value", label="p", format="p-value"),
)


def compute_p_value(statistic: float, df: int) -> float:
    """Return the upper tail probability of the chi-squared distribution."""
    from scipy.special import chdtrc  # sites do not have scipy

    return float(chdtrc(df, max(statistic, 0.0)))


def warn_about_power(name: str, noise_share: float, hint: str) -> list[str]:
    """Return a warning if the noise is most of the variance of the differences that a test compares."""
    if noise_share <= MAX_NOISE_SHARE:
        return []
    return [
        f"The noise leaves the {name} test with little power, so a large p-value does not rule out a difference: "
        f"{hint}."
    ]


def compute_expected(counts_IJ: Floats) -> Floats:
    """Return the counts that the totals imply if rows and columns are independent."""
    expected_IJ: Floats = np.outer(counts_IJ.sum(axis=1), counts_IJ.sum(axis=0)) / counts_IJ.sum()
    return expected_IJ


def compute_pearson(counts_IJ: Floats, correction: float = 0.0) -> float:
    """Return Pearson's statistic for a table without empty rows or columns. Yates' correction is 0.5."""
    expected_IJ = compute_expected(counts_IJ)
    return float((np.maximum(np.abs(counts_IJ - expected_IJ) - correction, 0) ** 2 / expected_IJ).sum())


def compute_noisy_pearson(counts_IJ: Floats, deviation: float) -> float:
    """Return the Wald statistic of the residuals from independence, whose covariance includes the noise.

    It has the same degrees of freedom as Pearson's statistic, and tends to it as the noise vanishes.
    """
    expected_IJ = compute_expected(counts_IJ)
    shares = (counts_IJ.sum(axis=axis) / counts_IJ.sum() for axis in (1, 0))
    # The derivative of the residuals by the counts. The last row and column follow from the others.
    by_row, by_column = ((np.eye(len(share)) - share[:, None])[:-1] for share in shares)
    jacobian = np.kron(by_row, by_column)
    covariance = (jacobian * (np.maximum(expected_IJ, 0).ravel() + deviation**2)) @ jacobian.T
    residuals = (counts_IJ - expected_IJ)[:-1, :-1].ravel()
    return float(residuals @ np.linalg.solve(covariance, residuals))
