"""The roles of a study's columns. Sites prepare outcomes and times with fewer defaults than other columns."""

from __future__ import annotations

import re
from dataclasses import dataclass

from .dictionary import Variable

TIME_UNITS = ("minutes", "hours", "days", "weeks", "months", "years")
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+|\d+")


@dataclass(frozen=True, slots=True)
class FollowUp:
    """The two columns of a time-to-event outcome.

    Attributes:
        value: The category or number that is the event. None means 1, or the second category.
    """

    time: str
    event: str
    value: str | None = None


@dataclass(frozen=True, slots=True)
class Roles:
    """The columns that are more than predictors.

    Attributes:
        outcomes: The outcomes that have no time, and the columns from which a query derives one.
        follow_ups: The time-to-event outcomes. If two share a column, the first determines it.
        times: Other durations that need a unit.
    """

    outcomes: tuple[str, ...] = ()
    follow_ups: tuple[FollowUp, ...] = ()
    times: tuple[str, ...] = ()

    @property
    def all_times(self) -> tuple[str, ...]:
        """Every column that needs a unit."""
        return tuple(dict.fromkeys([*self.times, *(one.time for one in self.follow_ups)]))

    @property
    def paired(self) -> tuple[str, ...]:
        """The times and events of the follow-ups."""
        return tuple(name for one in self.follow_ups for name in (one.time, one.event))


NO_ROLES = Roles()


def find_time_unit(name: str, variable: Variable | None = None) -> str:
    """Return the unit of a time from its definition, or else from a name such as "os_months". Otherwise return ""."""
    if variable is not None and variable.unit:
        return variable.unit
    words = [word.lower() for word in _WORD.findall(name)]
    if any(word.isdigit() for word in words):  # survival_5_years may be in any unit
        return ""
    units = [unit for unit in TIME_UNITS if unit in words or words == [unit.removesuffix("s")]]
    if len(units) != 1:
        return ""
    return units[0]
