"""Levels: what the parties of each release can do, and what a run therefore uses. See docs/design/levels.md."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from ..core.site_names import format_sites
from .messages import Hello, Welcome


class Level(IntEnum):
    """The abilities of a release. Each level includes the lower ones. The numbers are sent and stored."""

    V0_1 = 1
    V0_2 = 2
    V0_3 = 3
    V0_4 = 4
    V0_5 = 5
    V0_6 = 6
    V0_7 = 7

    @property
    def release(self) -> str:
        """The first release with this level."""
        return f"0.{self.value}.0"


@dataclass(frozen=True, slots=True)
class Choices:
    """The settings and protocol versions of a level.

    Attributes:
        recipe: Version of the automatic DP-SGD settings. Version 2 adds unequal steps and updates in units of the
            noise. Version 3 adds the observed model structure and a scaled proximal term. Version 4 removes the bias
            of clipping, and may train only the head.
        short_rounds: Whether the automatic schedule has many short rounds instead of six long ones.
        rule_version: Version of the rule "agreement", or 0 without that rule.
        favours_last: Whether the last evaluation gets the largest share of the metrics' privacy budget.
        committee_version: Highest committee protocol, or 0 without committees.
        has_other_heads: Whether a 1x1 convolution, or a linear layer without a bias, can be the head.
    """

    recipe: int
    short_rounds: bool
    rule_version: int
    favours_last: bool
    committee_version: int
    has_other_heads: bool = False

    @property
    def has_noise_units(self) -> bool:
        return self.recipe >= 2

    @property
    def has_unequal_steps(self) -> bool:
        return self.recipe >= 2

    @property
    def observes_structure(self) -> bool:
        return self.recipe >= 3

    @property
    def scales_proximal_term(self) -> bool:
        return self.recipe >= 3

    @property
    def is_debiased(self) -> bool:
        return self.recipe >= 4

    @property
    def chooses_layers(self) -> bool:
        return self.recipe >= 4


LEVELS: Final = {
    Level.V0_1: Choices(recipe=1, short_rounds=False, rule_version=0, favours_last=False, committee_version=0),
    Level.V0_2: Choices(recipe=1, short_rounds=False, rule_version=0, favours_last=False, committee_version=1),
    Level.V0_3: Choices(recipe=1, short_rounds=False, rule_version=0, favours_last=False, committee_version=2),
    Level.V0_4: Choices(recipe=2, short_rounds=False, rule_version=1, favours_last=False, committee_version=3),
    Level.V0_5: Choices(recipe=3, short_rounds=True, rule_version=2, favours_last=True, committee_version=4),
    Level.V0_6: Choices(recipe=4, short_rounds=True, rule_version=3, favours_last=True, committee_version=4),
    Level.V0_7: Choices(
        recipe=4, short_rounds=True, rule_version=3, favours_last=True, committee_version=4, has_other_heads=True
    ),
}
CURRENT: Final = max(LEVELS)
SERVER: Final = "the server"  # its name as a party

# Releases before 0.6.0 state no level. Each has a feature that the one before it lacks.
_FIRST_FEATURES: Final = {"short-rounds": Level.V0_5, "rule:agreement": Level.V0_4, "analyses": Level.V0_3}
# Servers of those releases look for these features instead of a level.
ANNOUNCED_FEATURES: Final = frozenset({*_FIRST_FEATURES, "private-coordinators", "record-flow", "stated-defaults"})


def find_level(greeting: Hello | Welcome) -> Level:
    """Return the level of the site or the server that sent a greeting."""
    if greeting.level:
        return read_level(greeting.level)
    if isinstance(greeting, Welcome):
        if not greeting.accepts_privacy_reports:
            return Level.V0_1
        return next((level for level in _FIRST_FEATURES.values() if level.release == greeting.version), Level.V0_2)
    for feature, level in _FIRST_FEATURES.items():
        if feature in greeting.features:
            return level
    return Level.V0_2 if greeting.reads_round_files else Level.V0_1


def read_level(number: int) -> Level:
    """Return the level that a party has stated. A newer party counts as a current one."""
    return Level(min(number, CURRENT))


def find_first_level(supports: Callable[[Choices], bool]) -> Level:
    """Return the lowest level whose choices meet a condition, or the current one if none does."""
    return next((level for level, choices in LEVELS.items() if supports(choices)), CURRENT)


def describe_fallback(level: Level, must_upgrade: Collection[str]) -> str:
    """Return the statement that a run's plan was fitted to a lower level."""
    return (
        f"The study falls back to what foedus {level.release} supports, so its results may be worse. To avoid that, "
        f"{format_sites(must_upgrade)} must upgrade, and the study must be submitted again."
    )


@dataclass(frozen=True, slots=True)
class Parties:
    """The levels of a run's sites, committee candidates, submitter and server, by name, as far as they are known."""

    levels: Mapping[str, Level] = field(default_factory=dict)

    @property
    def level(self) -> Level:
        """The run's level, which is the lowest."""
        return min(self.levels.values(), default=CURRENT)

    @property
    def choices(self) -> Choices:
        """The settings and protocol versions of the run's level."""
        return LEVELS[self.level]

    @property
    def outdated(self) -> tuple[str, ...]:
        """The parties that must upgrade for the run to have the current level."""
        return tuple(sorted(name for name, level in self.levels.items() if level < CURRENT))

    def describe_upgrade(self) -> str:
        """Return the fix for a fallback."""
        return f"upgrade foedus at {format_sites(self.outdated)}, and submit again"
