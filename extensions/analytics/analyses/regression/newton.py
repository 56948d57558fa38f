"""Maximise a concave log-likelihood by Newton's method, with one masked sum per evaluation.

The Newton decrement, gradient · step, is the squared length of the remaining step in standard errors. It falls
quadratically near a finite maximum. If the maximum is at infinity, it only falls by a factor of about e per step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass

import numpy as np

from .....errors import AnalysisFailed
from ..method import Floats, Request, Sums

MAX_EVALUATIONS = 60
CONVERGED = 1e-14  # the decrement of a step of 1e-7 standard errors
FLAT = 1e-6  # below this decrement, slow convergence means that the maximum is at infinity
COLLINEAR = 1e-10  # the smallest eigenvalue of a correlation matrix that leaves six accurate digits
SINGULAR = 1e-14  # relative eigenvalues and variances below this are rounding errors
BLOCK = 1 << 14  # records per matrix product


@dataclass(frozen=True, slots=True, eq=False)
class Point:
    """The log-likelihood and its derivatives at some coefficients.

    Attributes:
        coefficients: The coefficients of the centred and scaled terms.
        log_likelihood: The log-likelihood, up to a constant.
        gradient: Its gradient.
        information: The negative of its Hessian.
    """

    coefficients: Floats
    log_likelihood: float
    gradient: Floats
    information: Floats

    def invert(self) -> Floats:
        """Return the inverse of the information matrix."""
        norms = np.sqrt(np.diag(self.information))
        outer = np.outer(norms, norms)
        return np.asarray(np.linalg.inv(self.information / outer) / outer, np.float64)

    def compute_step(self) -> Floats:
        """Return the Newton step."""
        return self.invert() @ self.gradient


class Diverged(Exception):
    """Newton's method found no maximum.

    Attributes:
        movement: The last step of each coefficient, in standard errors at the start.
        is_infinite: Whether the likelihood keeps rising in that direction.
    """

    def __init__(self, movement: Floats, *, is_infinite: bool) -> None:
        super().__init__()
        self.movement = movement
        self.is_infinite = is_infinite


Evaluate = Callable[[Floats], Generator[Request, Sums, Point]]


def count_reals(num_parameters: int) -> int:
    """Return the length of a packed point."""
    return 1 + num_parameters + num_parameters * (num_parameters + 1) // 2


def pack_point(log_likelihood: float, gradient: Floats, information: Floats) -> Floats:
    """Return a site's reals for a point."""
    return np.concatenate([[log_likelihood], gradient, information[np.triu_indices(len(gradient))]])


def unpack_point(coefficients: Floats, reals: Floats) -> Point:
    """Return the point from the sum of the sites' reals, without any terms after those of ``coefficients``."""
    size, free = (math.isqrt(8 * len(reals) + 1) - 3) // 2, len(coefficients)  # the inverse of count_reals
    information = np.empty((size, size))
    rows, columns = np.triu_indices(size)
    information[rows, columns] = information[columns, rows] = reals[1 + size :]
    return Point(coefficients, float(reals[0]), reals[1 : 1 + free], information[:free, :free])


def sum_products(matrix_PN: Floats, weights_N: Floats) -> Floats:
    """Return the weighted sum of the records' outer products, without copying the whole matrix."""
    total_PP = np.zeros((len(matrix_PN), len(matrix_PN)))
    for start in range(0, len(weights_N), BLOCK):
        block_PB = matrix_PN[:, start : start + BLOCK]
        total_PP += (block_PB * weights_N[start : start + BLOCK]) @ block_PB.T
    return total_PP


def name_largest(names: Sequence[str], sizes: Floats, share: float) -> str:
    """Return the names whose size is at least a share of the largest."""
    limit = share * np.abs(sizes).max()
    return ", ".join(name for name, size in zip(names, sizes, strict=True) if abs(size) >= limit)


def check_rank(covariance: Floats, names: Sequence[str], *, is_stratified: bool) -> None:
    """Raise ``AnalysisFailed`` if terms are constant or collinear, given the covariance of the scaled terms."""
    where = "within each site that has events" if is_stratified else "in the complete records"
    variances = np.diag(covariance)
    if constant := [name for name, variance in zip(names, variances, strict=True) if variance < SINGULAR]:
        reason = ", since stratification by site already adjusts for it" if is_stratified else ""
        raise AnalysisFailed(
            f"a predictor is constant {where}: {', '.join(constant)}",
            hint=f"remove it{reason}; if it varies only after its seventh digit, subtract a typical value",
        )
    eigenvalues, eigenvectors = np.linalg.eigh(covariance / np.sqrt(np.outer(variances, variances)))
    if eigenvalues[0] < COLLINEAR:
        involved = np.linalg.norm(eigenvectors[:, eigenvalues < COLLINEAR], axis=1)
        raise AnalysisFailed(
            f"these terms are collinear {where}, so their effects cannot be told apart: "
            + name_largest(names, involved, 1e-4),
            hint="remove a predictor that the others determine, or merge categories in the dictionary; in an "
            "interaction or a square, subtract a typical value from a number that is far from 0",
        )


def maximise(evaluate: Evaluate, start: Point) -> Generator[Request, Sums, Point]:
    """Return the point of the maximum, after fewer than ``MAX_EVALUATIONS`` evaluations.

    Raises:
        Diverged: There is no finite maximum, or it was not reached.
    """
    norms = np.sqrt(np.diag(start.information))
    point, fraction, num_slow = start, 1.0, 0
    step = point.compute_step()
    decrement = float(point.gradient @ step)
    for _ in range(MAX_EVALUATIONS - 1):
        # On the way to infinity the decrement vanishes too, but the step does not.
        if decrement < CONVERGED and step @ start.information @ step < 1e-10:
            return point
        trial = yield from evaluate(point.coefficients + fraction * step)
        if not _is_invertible(trial, norms):
            fraction /= 4
            continue
        if not _is_improvement(trial, point):
            fraction /= 2
            continue
        point, fraction, previous = trial, 1.0, decrement
        step = point.compute_step()
        decrement = float(point.gradient @ step)
        num_slow = num_slow + 1 if decrement > previous / 10 else 0
        if decrement < FLAT and num_slow >= 2:
            break
    has_lost_information = decrement < 1e-3 * (step @ start.information @ step)
    raise Diverged(step * norms, is_infinite=bool(has_lost_information))


def _is_invertible(point: Point, norms: Floats) -> bool:
    if not np.isfinite(point.log_likelihood):
        return False
    eigenvalues = np.linalg.eigvalsh(point.information / np.outer(norms, norms))
    return bool(eigenvalues[0] > SINGULAR * max(eigenvalues[-1], 1.0))


def _is_improvement(trial: Point, point: Point) -> bool:
    # By concavity, the slope at the end of a step bounds the gain from below. Unlike the difference of two large
    # log-likelihoods, it stays accurate near the maximum.
    least_gain = trial.gradient @ (trial.coefficients - point.coefficients)
    return trial.log_likelihood >= point.log_likelihood or bool(least_gain > -1e-9)
