"""What right guesses about who took part prove: a lower bound on ε from one run (Steinke, Nasr and Jagielski 2023).

Shape suffixes: M canaries, each of which took part with probability 1/2; V numbers of right guesses.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

CONFIDENCE = 0.95
GUESS_FRACTION = 0.02  # of the canaries; more guesses prove more, and are less sure
MAX_EPSILON = 30.0  # no number of guesses proves more


@dataclass(frozen=True, slots=True)
class Guesses:
    """So many of the guesses about ``num_canaries`` were right; about the other canaries nothing was said."""

    num_canaries: int
    num_guesses: int
    num_right: int


def guess_membership(scores_M: npt.NDArray[np.float64], included_M: npt.NDArray[np.bool_]) -> Guesses:
    """Guess about those canaries that are surest to have taken part or not, and count what is right.

    Args:
        scores_M: the log-odds that each took part.
    """
    number = max(1, round(len(scores_M) * GUESS_FRACTION))
    surest = np.argsort(np.abs(scores_M))[-number:]
    return Guesses(len(scores_M), number, int(((scores_M > 0) == included_M)[surest].sum()))


def epsilon_lower_bound(guesses: Guesses, delta: float, confidence: float = CONFIDENCE) -> float:
    """An ε that the mechanism does not keep below: if it did, so many right guesses had probability 1 - confidence.

    0 where the guesses prove nothing.
    """
    low, high = 0.0, MAX_EPSILON
    if p_value(guesses, 0.0, delta) > 1 - confidence:
        return 0.0
    while high - low > 1e-4:
        middle = (low + high) / 2
        low, high = (middle, high) if p_value(guesses, middle, delta) <= 1 - confidence else (low, middle)
    return low


def p_value(guesses: Guesses, epsilon: float, delta: float) -> float:
    """At most so probable are as many right guesses under (ε, δ)-differential privacy (theorem 5.2 with appendix D).

    β + 2mδα, where β = P[X ≥ v] and α = max_i P[v > X ≥ v - i]/i, for X binomial of r guesses, each right with
    probability 1/(1 + e^-ε).
    """
    right = guesses.num_right
    probabilities_V = _binomial(guesses.num_guesses, 1 / (1 + math.exp(-epsilon)))
    below_V = np.cumsum(probabilities_V[:right][::-1])
    steepest = float((below_V / np.arange(1, right + 1)).max(initial=0.0))
    return min(1.0, float(probabilities_V[right:].sum()) + 2 * guesses.num_canaries * delta * steepest)


def _binomial(trials: int, probability: float) -> npt.NDArray[np.float64]:
    """The probabilities of 0 to ``trials`` successes."""
    factorials = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, trials + 1)))])
    successes = np.arange(trials + 1)
    ways = factorials[-1] - factorials - factorials[::-1]
    logs: npt.NDArray[np.float64] = (
        ways + successes * math.log(probability) + (trials - successes) * math.log1p(-probability)
    )
    return np.exp(logs)
