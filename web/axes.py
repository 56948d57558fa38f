"""Linear axes with round ticks.

The templates draw the charts of pages with these. They follow the page's theme, and a live page can have 64 ROC curves,
each of which would take Matplotlib 34 ms.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

LARGEST = 1e300  # larger values are drawn at this one, so that an axis's range is finite


@dataclass(frozen=True, slots=True)
class Axis:
    """An axis from ``low`` to ``high``, with its ticks as (value, label)."""

    low: float
    high: float
    ticks: tuple[tuple[float, str], ...]

    def place(self, value: float) -> float:
        """Return the position of a value, from 0 to 1."""
        return (min(max(value, self.low), self.high) - self.low) / (self.high - self.low)


def fit_axis(low: float, high: float, *, whole: bool = False, padded: bool = True, num_steps: int = 5) -> Axis:
    """Return an axis that covers a range, with ticks at multiples of 1, 2 or 5 times a power of ten.

    Args:
        whole: Put ticks only at integers.
        padded: Extend the axis to the next tick at both ends.
        num_steps: The most intervals between ticks, before padding.
    """
    low, high = (min(max(value, -LARGEST), LARGEST) for value in (low, high))
    if high - low <= max(1e-9 * abs(high), 1 / LARGEST):
        margin = 1.0 if whole or abs(high) < 1e-200 else abs(high) / 10
        low, high = low - margin, high + margin
    power = 10.0 ** math.floor(math.log10((high - low) / num_steps))
    step = next(power * factor for factor in (1, 2, 5, 10, 20) if power * factor * num_steps >= high - low)
    step = max(step, 1.0) if whole else step
    first, last = math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9)
    if padded:
        first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
        low, high = first * step, last * step
    return Axis(low, high, tuple((k * step, f"{k * step:.10g}") for k in range(first, last + 1)))
