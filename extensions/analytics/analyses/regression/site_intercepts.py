"""Adjust a regression for the site without revealing any site's intercept.

Each site maximises its likelihood over its own intercept. The sum of these profile likelihoods gives the estimates and
standard errors of a pooled model with one indicator per site.

Shape suffixes: N records.
"""

from __future__ import annotations

import math

import numpy as np

from ..method import Floats
from .newton import Point, pack_point

_MAX_ITERATIONS = 100


def profile_intercept(point: Point) -> Floats:
    """Return the packed profile likelihood at a point whose first coefficient is the best intercept."""
    ratios = point.information[0, 1:] / point.information[0, 0]
    gradient = point.gradient[1:] - ratios * point.gradient[0]
    information = point.information[1:, 1:] - np.outer(ratios, point.information[0, 1:])
    return pack_point(point.log_likelihood, gradient, information)


def fit_logistic_intercept(scores_N: Floats, outcomes_N: Floats) -> float:
    """Return the intercept at which the risks add up to the events. It is infinite if all outcomes are equal."""
    num_events = float(outcomes_N.sum())
    if num_events == 0:
        return -math.inf
    if num_events == len(outcomes_N):
        return math.inf
    intercept = math.log(num_events / (len(outcomes_N) - num_events))
    low, high = intercept - scores_N.max(), intercept - scores_N.min()
    for _ in range(_MAX_ITERATIONS):
        if not low <= intercept <= high:  # bisect where Newton's method overshoots
            intercept = (low + high) / 2
        risks_N = 1 / (1 + np.exp(-intercept - scores_N))
        step = (num_events - risks_N.sum()) / (risks_N @ (1 - risks_N))
        if np.isnan(step) or abs(step) < 1e-11:
            break
        if step > 0:
            low = intercept
        else:
            high = intercept
        intercept += step
    return float(intercept)
