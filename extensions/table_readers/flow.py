"""One site's part of a study's record flow."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Flow:
    """How a file's rows became records. For a noisy release, only the four counts depend on the records.

    Attributes:
        num_rows: The rows before the site's filter. One person can add any number of them.
        num_people: The people before the site's filter.
        num_filtered_rows: The rows that the filter drops.
        num_filtered: The people who lose all their rows to the filter.
        has_filter: Whether the site has a filter, even one that drops nothing.
        assumed_units: The columns that need a unit, but for which the site states none.
        units: The units that the site states for columns that have none in the dictionary, in a standard spelling.
    """

    num_rows: int = 0
    num_people: int = 0
    num_filtered_rows: int = 0
    num_filtered: int = 0
    has_filter: bool = False
    assumed_units: tuple[str, ...] = ()
    units: Mapping[str, str] = field(default_factory=dict)
