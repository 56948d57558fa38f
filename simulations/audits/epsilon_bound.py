"""Lower bound on ε from membership guesses in one training run (Steinke, Nasr and Jagielski 2023).

Shape suffixes: M canaries, each included with probability 1/2; V possible numbers of correct guesses.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

CONFIDENCE = 0.95
GUESS_FRACTION = 0.02  # of the canaries; more guesses can prove a larger ε, but are less accurate
MAX_EPSILON = 30.0  # upper end of the search


@dataclass(frozen=True, slots=True)
class Guesses:
    """Counts of membership guesses. The auditor abstains on the remaining canaries."""

    num_canaries: int
    num_guesses: int
    num_right: int


def guess_membership(scores_M: npt.NDArray[np.float64], included_M: npt.NDArray[np.bool_]) -> Guesses:
    """Guess membership for the canaries with the most extreme log-odds, and count the correct guesses."""
    number = max(1, round(len(scores_M) * GUESS_FRACTION))
    surest = np.argsort(np.abs(scores_M))[-number:]
    return Guesses(len(scores_M), number, int(((scores_M > 0) == included_M)[surest].sum()))


def epsilon_lower_bound(guesses: Guesses, delta: float, confidence: float = CONFIDENCE) -> float:
    """Return the largest ε that the guesses reject at the given confidence, or 0 if they reject none."""
    low, high = 0.0, MAX_EPSILON
    if p_value(guesses, 0.0, delta) > 1 - confidence:
        return 0.0
    while high - low > 1e-4:
        middle = (low + high) / 2
        low, high = (middle, high) if p_value(guesses, middle, delta) <= 1 - confidence else (low, middle)
    return low


def p_value(guesses: Guesses, epsilon: float, delta: float) -> float:
    """Bound the probability of this many correct guesses under (ε, δ)-DP (theorem 5.2 and appendix D).

    There are m canaries and r guesses, of which v are correct.
    The bound is β + 2mδα, where β = P[X ≥ v], α = max_i P[v > X ≥ v - i]/i and X ~ Binomial(r, 1/(1 + e^-ε)).
    """
    right = guesses.num_right
    probabilities_V = _binomial(guesses.num_guesses, 1 / (1 + math.exp(-epsilon)))
    below_V = np.cumsum(probabilities_V[:right][::-1])
    steepest = float((below_V / np.arange(1, right + 1)).max(initial=0.0))
    return min(1.0, float(probabilities_V[right:].sum()) + 2 * guesses.num_canaries * delta * steepest)


def _binomial(trials: int, probability: float) -> npt.NDArray[np.float64]:
    """Return the probabilities of 0 to ``trials`` successes."""
    factorials = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, trials + 1)))])
    successes = np.arange(trials + 1)
    ways = factorials[-1] - factorials - factorials[::-1]
    logs: npt.NDArray[np.float64] = (
        ways + successes * math.log(probability) + (trials - successes) * math.log1p(-probability)
    )
    return np.exp(logs)
