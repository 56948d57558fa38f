"""The sizes from which a site forecasts whether the noise of DP-SGD drowns a network's gradients."""

from __future__ import annotations

from dataclasses import dataclass

from ...algorithms.private_training.interface import PrivateTraining
from ...algorithms.tuning.algorithm import DROWNED
from ...protos.messages import LayerReport


@dataclass(frozen=True, slots=True)
class LayerSizes:
    """The rounded size of a site's training set, and the numbers of values in its model's body and head."""

    num_units: int
    body_size: int
    is_deep: bool
    head: str = ""
    head_size: int = 0
    is_wide: bool = False

    def compare_noise(self, method: PrivateTraining, num_sites: int) -> LayerReport:
        """Return whether a run's noise would drown the body, and the head if that could train instead."""
        terms = method.calibrate(self.num_units, 1)
        is_drowned = self.is_deep and method.compare_noise(terms, self.body_size, num_sites) > DROWNED
        can_learn = self.is_wide and method.compare_noise(terms, self.head_size, num_sites) <= DROWNED
        return LayerReport(self.head if can_learn or terms.privacy.layers == "head" else "", is_drowned)
