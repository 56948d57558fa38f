"""How fast the sites of a simulated federation are, what lines they have, and how often they are gone.

Everything is drawn from a seed and the site's name, so that a site is the same in every run and beside any others.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from random import Random

from ...errors import ConfigError


def _require_share(of: object, name: str) -> None:
    if not 0 <= (value := getattr(of, name)) <= 1:
        raise ConfigError(f"{name} is {value}, expected a share between 0 and 1")


def _require_from(of: object, least: float, *names: str) -> None:
    for name in names:
        if not (value := getattr(of, name)) >= least:
            raise ConfigError(f"{name} is {value}, expected {least} or more")


@dataclass(frozen=True, slots=True)
class Line:
    """A site's connection, in bytes a second and seconds each way.

    ``loss`` is the probability that a model which it sends to another site never arrives.

    Raises:
        ConfigError: a probability, a speed or a latency that cannot be.
    """

    down_bytes_per_second: float = math.inf
    up_bytes_per_second: float = math.inf
    latency_seconds: float = 0.0
    loss: float = 0.0

    def __post_init__(self) -> None:
        _require_share(self, "loss")
        _require_from(self, 0, "latency_seconds")
        if not min(self.down_bytes_per_second, self.up_bytes_per_second) > 0:
            raise ConfigError("down_bytes_per_second and up_bytes_per_second must be more than 0")

    def down_seconds(self, num_bytes: int) -> float:
        """How long so many bytes take to the site."""
        return self.latency_seconds + num_bytes / self.down_bytes_per_second

    def up_seconds(self, num_bytes: int) -> float:
        """How long they take to the server."""
        return self.latency_seconds + num_bytes / self.up_bytes_per_second


INSTANT_LINE = Line()  # nothing takes any time on it
CABLE = Line(12.5e6, 2.5e6, 0.01)  # 100 and 20 Mbit/s
DSL = Line(2e6, 0.5e6, 0.02)  # 16 and 4 Mbit/s
MOBILE = Line(1e6, 0.25e6, 0.05)  # 8 and 2 Mbit/s


@dataclass(frozen=True, slots=True)
class Machine:
    """One site's machine.

    Attributes:
        step_seconds: what a training step takes; an evaluation takes as long as one.
        line: its connection.
        drop_out: the probability that a piece of work is lost on the way; the site then disconnects, and is back after
            ``away_seconds``.
        away_seconds: see there.
        on_seconds: how long it is there at a time, on average (exponential); by default always.
        off_seconds: how long it is gone between, on average; infinite for a site that leaves for good.

    Raises:
        ConfigError: a probability or a length of time that cannot be.
    """

    step_seconds: float = 0.0
    line: Line = INSTANT_LINE
    drop_out: float = 0.0
    away_seconds: float = 60.0
    on_seconds: float = math.inf
    off_seconds: float = 0.0

    def __post_init__(self) -> None:
        _require_share(self, "drop_out")
        _require_from(self, 0, "step_seconds", "away_seconds", "on_seconds", "off_seconds")
        if self.on_seconds == 0:
            raise ConfigError("on_seconds is 0: a site that is never there is none")

    def periods(self, random: Random) -> Iterator[tuple[float, float]]:
        """How long the site is there, then gone, again and again; nothing if it is always there."""
        while self.on_seconds < math.inf:
            off = random.expovariate(1 / self.off_seconds) if 0 < self.off_seconds < math.inf else self.off_seconds
            yield random.expovariate(1 / self.on_seconds), off


INSTANT_MACHINE = Machine()


@dataclass(frozen=True, slots=True)
class Fleet:
    """Of what kind the sites' machines are. Without arguments, nothing takes any time.

    Attributes:
        typical: the median machine.
        spread: σ of the logarithm of ``step_seconds`` over the sites (lognormal); 0 makes all alike, at 1 one in six is
            2.7 times slower.
        stragglers: the share of sites that are ``straggler_factor`` times slower than that.
        straggler_factor: see there.
        lines: the classes of connection; a site has one of them, each as likely. Without any, the typical one.
        named: machines of single sites, instead of what would be drawn for them.

    Raises:
        ConfigError: a share or a factor that cannot be.
    """

    typical: Machine = INSTANT_MACHINE
    spread: float = 0.0
    stragglers: float = 0.0
    straggler_factor: float = 10.0
    lines: tuple[Line, ...] = ()
    named: Mapping[str, Machine] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _require_share(self, "stragglers")
        _require_from(self, 0, "spread", "straggler_factor")

    def machine(self, site: str, seed: int) -> Machine:
        """A site's machine."""
        if site in self.named:
            return self.named[site]
        random = make_rng(seed, site, "machine")
        seconds = self.typical.step_seconds * math.exp(self.spread * random.gauss(0, 1))
        if random.random() < self.stragglers:
            seconds *= self.straggler_factor
        return replace(self.typical, step_seconds=seconds, line=random.choice(self.lines or (self.typical.line,)))


INSTANT_FLEET = Fleet()


def make_rng(seed: int, site: str, what: str) -> Random:
    """What decides about one thing at one site, whatever else is drawn."""
    return Random(f"foedus/fleet/{seed}/{site}/{what}")
