"""A site's comparison of a model with the best constant prediction, under the task's own loss."""

from __future__ import annotations

import math
from dataclasses import dataclass

GAIN = "gain_in_loss"  # its name among the figures of an evaluation
_PREFIX = "gain 1:"


@dataclass(frozen=True, slots=True)
class Gain:
    """The constant's mean loss minus the model's. A site sends it in place of counts.

    Attributes:
        deviation: The standard error of ``value``, with any noise, times the square root of the number of examples.
    """

    value: float
    deviation: float

    def to_text(self) -> str:
        """Encode the two numbers."""
        return f"{_PREFIX}{self.value:.4g} {self.deviation:.3g}"

    @staticmethod
    def from_text(text: str) -> Gain | None:
        """Decode ``to_text``, or return None for any other text."""
        if not text.startswith(_PREFIX):
            return None
        try:
            value, deviation = map(float, text.removeprefix(_PREFIX).split())
        except ValueError:
            return None
        return Gain(value, deviation) if math.isfinite(value * value + deviation * deviation) else None


def keep_gain(text: str) -> str:
    """Return a site's encoded counts only if they are a ``Gain``, which is a mean like the loss."""
    return text if Gain.from_text(text) else ""
