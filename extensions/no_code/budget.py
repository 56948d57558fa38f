"""Division of a tabular plan's ε among the statistics, the training and the evaluation.

The accountant is Rényi DP, as in the sites' ledgers, which use it whenever a query is involved.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache

from ...errors import ConfigError
from ...privacy.accounting.renyi import divergence, to_epsilon
from ...privacy.events import Event
from ..analytics.sessions import build_reserve_event
from .plan import TabularPrivacy

MARGIN = 1 - 1e-4  # keeps a run within a site's budget of exactly the same ε, despite rounding
LEAST_NOISE, MOST_NOISE = 0.01, 1e6


@lru_cache(maxsize=8)
def find_total_multiplier(privacy: TabularPrivacy | None) -> float:
    """Return the noise multiplier of one Gaussian release that costs the plan's whole ε, or 0 without DP."""
    return 0.0 if privacy is None else find_multiplier(privacy, (), build_reserve_event)


def find_multiplier(privacy: TabularPrivacy, before: Sequence[Event], build: Callable[[float], Event]) -> float:
    """Return about the smallest noise multiplier for which the built event and ``before`` meet the target ε.

    Raises:
        ConfigError: No noise is enough.
    """
    spent = sum(map(divergence, before))

    def meets(multiplier: float) -> bool:
        return to_epsilon(divergence(build(multiplier)) + spent, privacy.delta) <= MARGIN * privacy.target_epsilon

    low, high = LEAST_NOISE, MOST_NOISE
    if not meets(high):
        raise ConfigError(f"target_epsilon {privacy.target_epsilon:g} is too small at δ = {privacy.delta:g}")
    while high > 1.002 * low:
        middle = (low * high) ** 0.5
        low, high = (low, middle) if meets(middle) else (middle, high)
    return high
