"""Models of site speed, network links and availability.

Random values depend only on the seed and the site's name, so adding sites does not change the existing ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from random import Random

from ...errors import ConfigError


def _require_fraction(settings: object, name: str) -> None:
    if not 0 <= (value := getattr(settings, name)) <= 1:
        raise ConfigError(f"{name} is {value}, expected a value between 0 and 1")


def _require_at_least(settings: object, minimum: float, *names: str) -> None:
    for name in names:
        if not (value := getattr(settings, name)) >= minimum:
            raise ConfigError(f"{name} is {value}, expected {minimum} or more")


@dataclass(frozen=True, slots=True)
class Line:
    """A site's network link. Values out of range raise ``ConfigError``.

    Attributes:
        down_bytes_per_second: The download bandwidth.
        up_bytes_per_second: The upload bandwidth.
        latency_seconds: The one-way latency.
        loss: The probability that a message to another site is lost.
    """

    down_bytes_per_second: float = math.inf
    up_bytes_per_second: float = math.inf
    latency_seconds: float = 0.0
    loss: float = 0.0

    def __post_init__(self) -> None:
        _require_fraction(self, "loss")
        _require_at_least(self, 0, "latency_seconds")
        if not min(self.down_bytes_per_second, self.up_bytes_per_second) > 0:
            raise ConfigError("down_bytes_per_second and up_bytes_per_second must be more than 0")

    def down_seconds(self, num_bytes: int) -> float:
        """Return the time to download ``num_bytes``."""
        return self.latency_seconds + num_bytes / self.down_bytes_per_second

    def up_seconds(self, num_bytes: int) -> float:
        """Return the time to upload ``num_bytes``."""
        return self.latency_seconds + num_bytes / self.up_bytes_per_second


INSTANT_LINE = Line()
CABLE = Line(12.5e6, 2.5e6, 0.01)  # 100 and 20 Mbit/s
DSL = Line(2e6, 0.5e6, 0.02)  # 16 and 4 Mbit/s
MOBILE = Line(1e6, 0.25e6, 0.05)  # 8 and 2 Mbit/s


@dataclass(frozen=True, slots=True)
class Machine:
    """One site's speed and availability. Values out of range raise ``ConfigError``.

    Attributes:
        step_seconds: The duration of one training step, and of one evaluation.
        line: The network link.
        drop_out: The probability, per job, that the site loses the result and disconnects.
        away_seconds: The time offline after a dropout.
        on_seconds: The mean of the exponentially distributed online periods; by default always online.
        off_seconds: The mean offline period; infinite for a site that never returns.
    """

    step_seconds: float = 0.0
    line: Line = INSTANT_LINE
    drop_out: float = 0.0
    away_seconds: float = 60.0
    on_seconds: float = math.inf
    off_seconds: float = 0.0

    def __post_init__(self) -> None:
        _require_fraction(self, "drop_out")
        _require_at_least(self, 0, "step_seconds", "away_seconds", "on_seconds", "off_seconds")
        if self.on_seconds == 0:
            raise ConfigError("on_seconds is 0, expected more than 0")

    def periods(self, random: Random) -> Iterator[tuple[float, float]]:
        """Yield successive (online, offline) durations; nothing if the site is always online."""
        while self.on_seconds < math.inf:
            off = random.expovariate(1 / self.off_seconds) if 0 < self.off_seconds < math.inf else self.off_seconds
            yield random.expovariate(1 / self.on_seconds), off


INSTANT_MACHINE = Machine()


@dataclass(frozen=True, slots=True)
class Fleet:
    """A distribution of machines. By default, all work and transfers are instantaneous.

    Attributes:
        typical: The median machine.
        spread: The σ of the lognormal distribution of ``step_seconds``. At 0 all sites are equal; at 1, one in six is
            at least 2.7 times slower than the median.
        stragglers: The fraction of sites that are slowed further by ``straggler_factor``.
        straggler_factor: The slowdown of a straggler.
        lines: The links to choose from uniformly; if empty, that of ``typical``.
        named: Fixed machines for individual sites, by name.

    Raises:
        ConfigError: a value is out of range.
    """

    typical: Machine = INSTANT_MACHINE
    spread: float = 0.0
    stragglers: float = 0.0
    straggler_factor: float = 10.0
    lines: tuple[Line, ...] = ()
    named: Mapping[str, Machine] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _require_fraction(self, "stragglers")
        _require_at_least(self, 0, "spread", "straggler_factor")

    def machine(self, site: str, seed: int) -> Machine:
        """Return a site's machine for a seed."""
        if site in self.named:
            return self.named[site]
        random = make_rng(seed, site, "machine")
        seconds = self.typical.step_seconds * math.exp(self.spread * random.gauss(0, 1))
        if random.random() < self.stragglers:
            seconds *= self.straggler_factor
        return replace(self.typical, step_seconds=seconds, line=random.choice(self.lines or (self.typical.line,)))


INSTANT_FLEET = Fleet()


def make_rng(seed: int, site: str, what: str) -> Random:
    """Return an independent random stream for one purpose at one site."""
    return Random(f"foedus/fleet/{seed}/{site}/{what}")
