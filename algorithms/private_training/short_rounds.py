"""Automatic DP-SGD in which all sites move the same distance in a round. See ``tuning.distance``."""

from __future__ import annotations

from dataclasses import dataclass

from ..tuning.distance import choose_site_steps
from ..tuning.length import Lengthening, measure_octaves
from .automatic import AutomaticDpSgd


@dataclass(frozen=True)
class ShortRounds(AutomaticDpSgd):
    """Sites take the plan's steps, unless they have more records than the server's momentum can make use of."""

    def choose_lengthening(self, num_units: int) -> Lengthening:
        if not self.privacy.lengthens:
            return Lengthening()
        octaves = measure_octaves(num_units, self.whole_noise)
        return choose_site_steps(octaves, self.training.steps or 1, self.num_training_rounds)

    def describe(self) -> str:
        return "Round 1 only estimates statistics, from which the server chooses the settings of all sites."
