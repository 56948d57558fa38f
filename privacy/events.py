"""What happened to somebody's data, as values. What it costs is worked out from them: see ``accounting``.

A release is counted against what it protects: in DP-SGD an example; with updates a site, whose whole update may be left
out; in analytics a person, whose records may. Each kind of event says between which neighbours it is priced: "add or
remove" is the protected one there or not there, "replace" is another in its place.

Events as they are kept on the disk.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass, replace
from typing import Any, ClassVar, Literal, assert_never

from ..errors import ConfigError, Corrupt

Adjacency = Literal["add or remove", "replace"]

MIN_DEVIATION = 0.5  # of one site's discrete Gaussian noise; below, the theorem says nothing


@dataclass(frozen=True, slots=True)
class NoiselessRelease:
    """Something was released as it is. No ε holds from then on, between whichever neighbours."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SkellamSum:
    """A sum of whole numbers was released with Skellam noise on every coordinate.

    Attributes:
        l2_sensitivity: Δ₂, the largest L2 norm of what the protected one adds to the sum, in steps.
        l1_sensitivity: Δ₁, its largest L1 norm.
        variance: μ, of the noise in the sum that nobody knows, in squared steps.
        releases: so many times.

    Raises:
        ConfigError: a field is not finite, negative, or leaves no noise at all.
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    l2_sensitivity: float
    l1_sensitivity: float
    variance: float
    releases: int = 1

    def __post_init__(self) -> None:
        _require_sensitivity("l2_sensitivity", self.l2_sensitivity)
        _require_sensitivity("l1_sensitivity", self.l1_sensitivity)
        if self.l1_sensitivity < self.l2_sensitivity:
            raise ConfigError(f"l1_sensitivity {self.l1_sensitivity} is below l2_sensitivity {self.l2_sensitivity}")
        if not (math.isfinite(self.variance) and self.variance > 0):
            raise ConfigError(f"the noise has variance {self.variance}, expected a positive number")
        _require_count("releases", self.releases)


@dataclass(frozen=True, slots=True, kw_only=True)
class DiscreteGaussianSum:
    """A sum of whole numbers was released, to which several sites had each added discrete Gaussian noise.

    Attributes:
        l2_sensitivity: Δ₂, the largest L2 norm of what the protected one adds to the sum, in steps.
        site_variance: σ², of one site's noise, in squared steps.
        num_sites: so many sites' noise nobody knows.
        num_coordinates: length of the sum.
        releases: so many times.

    Raises:
        ConfigError: a field is not finite, negative, or below what the theorem holds for (σ < 1/2).
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    l2_sensitivity: float
    site_variance: float
    num_sites: int
    num_coordinates: int
    releases: int = 1

    def __post_init__(self) -> None:
        _require_sensitivity("l2_sensitivity", self.l2_sensitivity)
        if not (math.isfinite(self.site_variance) and self.site_variance >= MIN_DEVIATION**2):
            raise ConfigError(f"site_variance is {self.site_variance}, expected at least {MIN_DEVIATION**2}")
        _require_count("num_sites", self.num_sites)
        _require_count("num_coordinates", self.num_coordinates)
        _require_count("releases", self.releases)


@dataclass(frozen=True, slots=True, kw_only=True)
class Gaussian:
    """A vector was released with Gaussian noise on every coordinate, and all of the data were in it.

    Attributes:
        noise_multiplier: z, the noise's standard deviation over the largest L2 norm of what the protected one adds.
        releases: so many times.

    Raises:
        ConfigError: a field is not finite, or not positive.
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    noise_multiplier: float
    releases: int = 1

    def __post_init__(self) -> None:
        _require_noise(self.noise_multiplier)
        _require_count("releases", self.releases)


@dataclass(frozen=True, slots=True, kw_only=True)
class PoissonSampledGaussian:
    """Steps of DP-SGD: sums with Gaussian noise, into each of which everything came with one probability by itself.

    Nobody but who draws may know what was drawn (Poisson sampling). Who shuffles instead, or takes batches of one size,
    has not had this event.

    Attributes:
        noise_multiplier: z, the noise's standard deviation over the clip norm.
        sampling_probability: q, with which each is drawn into a step; 1 is everything in every step.
        steps: how many, those of empty batches included.

    Raises:
        ConfigError: a field is not finite, not positive, or a rate above 1.
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    noise_multiplier: float
    sampling_probability: float
    steps: int

    def __post_init__(self) -> None:
        _require_noise(self.noise_multiplier)
        if not 0 < self.sampling_probability <= 1:
            raise ConfigError(
                f"sampling_probability is {self.sampling_probability}, expected a number above 0 and at most 1"
            )
        _require_count("steps", self.steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedSizeGaussian:
    """Sums with Gaussian noise over batches of one size, each drawn without replacement by who tells nobody.

    Attributes:
        noise_multiplier: z, the noise's standard deviation over the largest L2 distance of what one and another in its
            place add: twice the clip norm.
        batch_size: how many are in a batch.
        population: of how many.
        steps: how many batches.

    Raises:
        ConfigError: a field is not finite, not positive, or a batch larger than the population.
    """

    adjacency: ClassVar[Adjacency] = "replace"

    noise_multiplier: float
    batch_size: int
    population: int
    steps: int

    def __post_init__(self) -> None:
        _require_noise(self.noise_multiplier)
        _require_count("batch_size", self.batch_size)
        _require_count("population", self.population)
        _require_count("steps", self.steps)
        if self.batch_size > self.population:
            raise ConfigError(f"batch_size {self.batch_size} is above population {self.population}")


@dataclass(frozen=True, slots=True, kw_only=True)
class MatrixGaussian:
    """All releases of a run whose noise is correlated over the rounds: a tree, or another strategy matrix C.

    What is released is a function of Cx + z·noise, where x are the clipped sums of all rounds: one Gaussian mechanism,
    whatever is chosen on the way from what was released before (Denisov et al. 2022, theorem 2.1).

    Attributes:
        noise_multiplier: z, the noise's standard deviation over the clip norm.
        sensitivity: the largest L2 norm of what the protected one adds to Cx at clip norm 1, over every way in which it
            may take part: of a tree over n rounds √(⌈log₂ n⌉ + 1) if once, more if more often.

    Raises:
        ConfigError: a field is not finite, or not positive.
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    noise_multiplier: float
    sensitivity: float

    def __post_init__(self) -> None:
        _require_noise(self.noise_multiplier)
        if not (math.isfinite(self.sensitivity) and self.sensitivity > 0):
            raise ConfigError(f"sensitivity is {self.sensitivity}, expected a positive number")


Event = (
    NoiselessRelease
    | SkellamSum
    | DiscreteGaussianSum
    | Gaussian
    | PoissonSampledGaussian
    | FixedSizeGaussian
    | MatrixGaussian
)


def self_compose(event: Event, times: int) -> Event:
    """One event that costs what so many like this one do together."""
    match event:
        case NoiselessRelease():
            return event
        case PoissonSampledGaussian() | FixedSizeGaussian():
            return replace(event, steps=event.steps * times)
        case MatrixGaussian():
            return replace(event, sensitivity=event.sensitivity * math.sqrt(times))
        case Gaussian() | SkellamSum() | DiscreteGaussianSum():
            return replace(event, releases=event.releases * times)
        case _:
            assert_never(event)


def _require_noise(multiplier: float) -> None:
    if not (math.isfinite(multiplier) and multiplier > 0):
        raise ConfigError(f"noise_multiplier is {multiplier}, expected a positive number")


def _require_sensitivity(name: str, value: float) -> None:
    if not (math.isfinite(value) and value >= 0):
        raise ConfigError(f"{name} is {value}, expected a number from 0 on")


def _require_count(name: str, value: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ConfigError(f"{name} is {value}, expected a whole number from 1 on")


_KINDS: dict[str, type[Event]] = {
    kind.__name__: kind
    for kind in (
        NoiselessRelease,
        SkellamSum,
        DiscreteGaussianSum,
        Gaussian,
        PoissonSampledGaussian,
        FixedSizeGaussian,
        MatrixGaussian,
    )
}


def event_to_dict(event: Event) -> dict[str, Any]:
    """An event as what JSON can hold."""
    return {"event": type(event).__name__, **asdict(event)}


def event_from_dict(found: dict[str, Any]) -> Event:
    """What ``fields`` gave.

    Raises:
        Corrupt: no such event, as after a newer foedus.
    """
    kind = _KINDS.get(found.get("event", ""))
    if kind is None:
        raise Corrupt(f"the event {found.get('event')!r} is unknown", hint="a newer foedus wrote it: upgrade")
    return kind(**{name: value for name, value in found.items() if name != "event"})


def event_to_json(event: Event) -> str:
    """An event as JSON."""
    return json.dumps(event_to_dict(event))


def event_from_json(text: str) -> Event:
    """What ``written`` wrote."""
    return event_from_dict(json.loads(text))
