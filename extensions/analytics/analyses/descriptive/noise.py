"""Scale counts for DP noise, and give estimates from noisy counts their intervals."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ...shape import Shape
from ..method import Context, Floats, Sums
from .suppression import spell_records

Z_95 = 1.959963984540054
MIN_SIGNAL = 3.0  # a count of fewer standard deviations cannot be told from zero, and is no use as a denominator
# The noise's σ in counter steps. At this size Skellam noise costs the same ε as Gaussian noise and rounding is
# negligible, yet the sampling table is small.
TARGET_DEVIATION = 512
MISFIT_NOTE = (
    "This includes values that do not fit the dictionary. If a site uses another unit or other codes, the results are "
    "biased; it can find out with 'foedus site data check'."
)


@dataclass(frozen=True, slots=True)
class Value:
    """A statistic, with the ends of its 95% interval if it has noise. It is None if withheld or undefined."""

    value: float | None = None
    low: float | None = None
    high: float | None = None

    @property
    def width(self) -> float:
        """Width of the interval, which is infinite if there is none."""
        return math.inf if self.low is None or self.high is None else self.high - self.low


def choose_unit(context: Context, num_touched: int = 1) -> int:
    """Return the amount by which a record changes a counter, if it changes at most ``num_touched`` of them."""
    if not context.noise_multiplier:
        return 1
    return max(1, int(TARGET_DEVIATION / max(1.0, context.noise_multiplier * math.sqrt(num_touched))))


def make_shape(context: Context, num_counters: int, num_touched: int = 1) -> Shape:
    """Return the sensitivity of counters of which a record changes ``num_touched``, each by at most one unit."""
    unit = choose_unit(context, num_touched)
    return Shape(num_counters, unit, float(unit * num_touched), unit * math.sqrt(num_touched))


def read_counts(sums: Sums, context: Context, num_touched: int = 1) -> tuple[Floats, float]:
    """Return the counts and the standard deviation of their noise, both in records."""
    unit = choose_unit(context, num_touched)
    return sums.counts / unit, sums.deviation / unit


def bound(value: float, deviation: float, least: float = 0.0, most: float = math.inf) -> Value:
    """Return a noisy value with its interval, clipped to the possible range."""
    margin = Z_95 * deviation
    return Value(*(float(np.clip(one, least, most)) for one in (value, value - margin, value + margin)))


def estimate_count(count: float, deviation: float) -> Value:
    """Return a count as a whole number, with an interval if it has noise."""
    if not deviation:
        return Value(int(count))
    margin = Z_95 * deviation
    return Value(*(max(0, round(one)) for one in (count, count - margin, count + margin)))


def estimate_share(count: float, total: float, deviation: float, num_terms: float) -> Value:
    """Return ``count / total``, where the total adds this count to ``num_terms - 1`` others with the same noise."""
    if total <= MIN_SIGNAL * deviation * math.sqrt(num_terms):
        return Value()
    share = float(count / total)
    if not deviation:
        return Value(share)
    return bound(share, deviation * math.sqrt((1 - share) ** 2 + (num_terms - 1) * share**2) / total, most=1.0)


def warn_excluded(count: float, deviation: float, reason: str, withhold_below: int) -> list[str]:
    """Return a warning about excluded records, unless their number is zero or cannot be told from zero."""
    if count <= MIN_SIGNAL * deviation:
        return []
    if deviation:
        return [f"Excluded: about {spell_records(count, 0)} {reason}. {MISFIT_NOTE}"]
    return [f"Excluded: {spell_records(count, withhold_below)} {reason}."]
