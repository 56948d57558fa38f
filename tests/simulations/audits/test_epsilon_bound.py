"""The lower bound on ε from correct membership guesses, compared with its definition."""

from __future__ import annotations

import math
from fractions import Fraction

import numpy as np
import pytest
from foedus.simulations.audits.canaries import Guesses, epsilon_lower_bound, guess_membership, p_value


def test_guesses_that_are_all_right_prove_what_a_coin_s_bias_does() -> None:
    """With δ = 0 the chance is q^r, so that ε is the logit of .05^(1/r)."""
    bias = 0.05 ** (1 / 50)
    assert epsilon_lower_bound(Guesses(50, 50, 50), 0.0) == pytest.approx(math.log(bias / (1 - bias)), abs=1e-3)


@pytest.mark.parametrize(("right", "epsilon"), [(9, 0.0), (7, 1.0), (10, 2.0), (0, 1.0)])
def test_the_chance_is_the_theorem_s(right: int, epsilon: float) -> None:
    q, r, m, delta = Fraction(1 / (1 + math.exp(-epsilon))), 10, 40, Fraction(1, 1000)
    p = [math.comb(r, k) * q**k * (1 - q) ** (r - k) for k in range(r + 1)]
    steepest = max((sum(p[right - i : right]) / i for i in range(1, right + 1)), default=0)
    expected = min(1, sum(p[right:]) + 2 * m * delta * steepest)
    assert p_value(Guesses(m, r, right), epsilon, float(delta)) == pytest.approx(float(expected), rel=1e-9)


def test_guesses_no_better_than_a_coin_prove_nothing() -> None:
    assert epsilon_lower_bound(Guesses(1000, 200, 105), 1e-5) == 0
    assert epsilon_lower_bound(Guesses(1000, 0, 0), 1e-5) == 0


def test_randomised_response_proves_no_more_than_it_spends() -> None:
    """Who answers truly with probability e^ε/(1 + e^ε) spends ε."""
    for epsilon in (0.5, 2.0, 4.0):
        right = round(2000 / (1 + math.exp(-epsilon)))
        assert 0.8 * epsilon < epsilon_lower_bound(Guesses(2000, 2000, right), 0.0) < epsilon


def test_only_the_surest_are_guessed() -> None:
    """Twenty of a thousand: sixteen for members, which they are, and four for none, of which one is."""
    scores_M = np.full(1000, 0.1)
    scores_M[:16], scores_M[16:20] = 5.0, -4.0
    assert guess_membership(scores_M, np.arange(1000) < 17) == Guesses(1000, 20, 19)
