"""Privacy events: descriptions of data releases, from which ``accounting`` computes ε.

The privacy unit is an example or a person in DP-SGD, a site in client-level DP, and a person in federated analytics.
Each event states its neighbouring relation. "add or remove" is the stored name of zero-out adjacency, which removes one
unit's contribution and keeps the number of units (docs/design/privacy-accounting.md). Invalid fields raise
``ConfigError``.

Class and field names are stored in hash-chained ledgers and must not change.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, assert_never, get_args

from ..errors import ConfigError, Corrupt

if TYPE_CHECKING:
    from .curve_store import CurveStore

Adjacency = Literal["add or remove", "replace"]

MIN_DEVIATION = 0.5  # the discrete Gaussian theorem needs at least this σ per site


@dataclass(frozen=True, slots=True)
class NoiselessRelease:
    """Release without noise. It makes ε infinite under every neighbouring relation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SkellamSum:
    """Release of an integer sum with Skellam noise on every coordinate.

    Attributes:
        l2_sensitivity: L2 sensitivity Δ₂ of the sum, in quantisation steps.
        l1_sensitivity: L1 sensitivity Δ₁, at least Δ₂.
        variance: Variance μ of the noise that is unknown to the adversary, in squared steps.
        releases: Number of such releases.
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
    """Release of an integer sum to which several sites each added discrete Gaussian noise.

    Attributes:
        l2_sensitivity: L2 sensitivity Δ₂ of the sum, in quantisation steps.
        site_variance: Variance σ² of one site's noise, in squared steps. At least 1/4.
        num_sites: Number of sites whose noise is unknown to the adversary.
        num_coordinates: Dimension of the sum.
        releases: Number of such releases.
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
    """Gaussian mechanism without subsampling.

    Attributes:
        noise_multiplier: Standard deviation of the noise divided by the L2 sensitivity. Must be positive.
        releases: Number of such releases.
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    noise_multiplier: float
    releases: int = 1

    def __post_init__(self) -> None:
        _require_noise(self.noise_multiplier)
        _require_count("releases", self.releases)


@dataclass(frozen=True, slots=True, kw_only=True)
class PoissonSampledGaussian:
    """Steps of the Gaussian mechanism with Poisson sampling, as in DP-SGD.

    The sample must stay secret. This event does not describe shuffled or fixed-size batches.

    Attributes:
        noise_multiplier: Standard deviation of the noise divided by the clip norm. Must be positive.
        sampling_probability: Probability in (0, 1] with which each unit independently joins a step.
        steps: Number of steps, including those with an empty batch.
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
class PoissonSampledReplacement:
    """Steps of ``PoissonSampledGaussian`` that sample people, with the example as the privacy unit.

    Blanking an example replaces its person's clipped gradient with an arbitrary other one.
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    noise_multiplier: float
    sampling_probability: float
    steps: int

    def __post_init__(self) -> None:
        PoissonSampledGaussian(**asdict(self))


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedSizeGaussian:
    """Steps of the Gaussian mechanism on secret fixed-size batches, each sampled without replacement.

    Attributes:
        noise_multiplier: Standard deviation of the noise divided by the replace-one sensitivity, twice the clip norm.
        batch_size: Number of units per batch, at most ``population``.
        population: Number of units to sample from.
        steps: Number of batches.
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
    """Matrix mechanism, such as tree aggregation, that covers all rounds of a run with correlated noise.

    The releases are a function of Cx + noise, for a strategy matrix C and the clipped sums x of all rounds. This is one
    Gaussian mechanism, even if x is chosen adaptively (Denisov et al. 2022, theorem 2.1).

    Attributes:
        noise_multiplier: Standard deviation of the noise divided by the clip norm.
        sensitivity: L2 sensitivity of Cx at clip norm 1, over all allowed participation patterns. For a tree over n
            rounds and a single participation, it is at most √(⌈log₂ n⌉ + 1).
    """

    adjacency: ClassVar[Adjacency] = "add or remove"

    noise_multiplier: float
    sensitivity: float

    def __post_init__(self) -> None:
        _require_noise(self.noise_multiplier)
        if not (math.isfinite(self.sensitivity) and self.sensitivity > 0):
            raise ConfigError(f"sensitivity is {self.sensitivity}, expected a positive number")


@dataclass(frozen=True, slots=True, kw_only=True)
class Total:
    """The composition of many events, which the accountant handles as fast as one. It is never stored or sent.

    ``accounting.accountant.add_to_total`` creates it.

    Attributes:
        sha256: The digest of all its events, in their order.
        earlier, events: The total that it continues, and the events that it adds.
        samples: One of its events of each type, with and without subsampling.
        shift_squared: The μ² of its Gaussian mechanisms without subsampling.
        name, store: Where its privacy curves are kept.
        per_example: The same total per example, if its privacy unit is a person.
    """

    sha256: str
    earlier: Total | None = field(compare=False, repr=False)
    events: tuple[Event, ...] = field(compare=False, repr=False)
    samples: tuple[Event, ...] = field(compare=False, repr=False)
    shift_squared: float = field(compare=False, repr=False)
    name: str = field(compare=False, repr=False)
    store: CurveStore = field(compare=False, repr=False)
    per_example: Total | None = field(default=None, compare=False, repr=False)


StoredEvent = (
    NoiselessRelease
    | SkellamSum
    | DiscreteGaussianSum
    | Gaussian
    | PoissonSampledGaussian
    | PoissonSampledReplacement
    | FixedSizeGaussian
    | MatrixGaussian
)
Event = StoredEvent | Total


def self_compose(event: Event, times: int) -> Event:
    """Return a single event equivalent to ``times`` repetitions of this one."""
    match event:
        case NoiselessRelease():
            return event
        case PoissonSampledGaussian() | PoissonSampledReplacement() | FixedSizeGaussian():
            return replace(event, steps=event.steps * times)
        case MatrixGaussian():
            return replace(event, sensitivity=event.sensitivity * math.sqrt(times))
        case Gaussian() | SkellamSum() | DiscreteGaussianSum():
            return replace(event, releases=event.releases * times)
        case Total():
            raise TypeError("a total cannot be repeated")
        case _:
            assert_never(event)


def _require_noise(multiplier: float) -> None:
    if not (math.isfinite(multiplier) and multiplier > 0):
        raise ConfigError(f"noise_multiplier is {multiplier}, expected a positive number")


def _require_sensitivity(name: str, value: float) -> None:
    if not (math.isfinite(value) and value >= 0):
        raise ConfigError(f"{name} is {value}, expected a non-negative number")


def _require_count(name: str, value: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ConfigError(f"{name} is {value}, expected an integer of at least 1")


_KINDS: dict[str, type[Event]] = {kind.__name__: kind for kind in get_args(StoredEvent)}


def event_to_dict(event: Event) -> dict[str, Any]:
    """Return an event's class name and fields as JSON values."""
    return {"event": type(event).__name__, **asdict(event)}


def event_from_dict(found: dict[str, Any]) -> Event:
    """Restore an event from ``event_to_dict``, or raise ``Corrupt`` if its type is unknown."""
    kind = _KINDS.get(found.get("event", ""))
    if kind is None:
        raise Corrupt(f"the privacy event {found.get('event')!r} is unknown", hint="a newer foedus wrote it: upgrade")
    return kind(**{name: value for name, value in found.items() if name != "event"})


def event_to_json(event: Event) -> str:
    """Serialise an event as JSON."""
    return json.dumps(event_to_dict(event))


def event_from_json(text: str) -> Event:
    """Parse the output of ``event_to_json``."""
    return event_from_dict(json.loads(text))
