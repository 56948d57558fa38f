"""The sizes from which a site forecasts whether the noise of DP-SGD drowns a network's gradients."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ...algorithms.private_training.interface import PrivateTraining
from ...protos.messages import LayerReport

DROWNED = 1.0  # norm of the noise in the run's mean gradient, in clip norms, above which a head does as well


@dataclass(frozen=True, slots=True)
class LayerSizes:
    """The rounded size of a site's training set, and the numbers of values in its model's body and head.

    A survey adds ``dimension``, the result of ``measure_model``. It omits the layers of a small model.
    """

    num_units: int
    body_size: int = 0
    is_deep: bool = False
    head: str = ""
    head_size: int = 0
    is_wide: bool = False
    dimension: float = 0.0

    def compare_noise(self, method: PrivateTraining, num_sites: int) -> LayerReport:
        """Return whether a run's noise would drown the body, and the head if that could train instead."""
        noise = method.estimate_noise([self.num_units] * num_sites)
        is_drowned = self.is_deep and noise * math.sqrt(self.body_size) > DROWNED
        can_learn = self.is_wide and noise * math.sqrt(self.head_size) <= DROWNED
        is_asked = method.privacy is not None and method.privacy.layers == "head"
        return LayerReport(self.head if can_learn or is_asked else "", is_drowned)
