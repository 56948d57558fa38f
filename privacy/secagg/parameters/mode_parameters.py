"""The thresholds and sizes of a masked sum."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ModeParameters:
    """Fields of a ``SessionDescriptor`` that follow from the numbers of sites and colluders."""

    degree: int
    threshold: int
    dropouts: int
    min_survivors: int
    min_sites: int = 0
