"""Plans from prices: how much noise a target needs, and how many rounds a budget lasts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache

from ...errors import ConfigError
from ..events import Event, PoissonSampledGaussian, self_compose
from .accountant import Accountant, epsilon

MIN_NOISE_MULTIPLIER, MAX_NOISE_MULTIPLIER = (
    0.3,
    2.0**20,
)  # with less, who is drawn once is not protected, however rarely that happens
PRECISION = 1e-3  # relative, of a noise multiplier
MAX_PROJECTED_ROUNDS = 1_000_000  # a projection need not go further


def find_noise_multiplier(
    target_epsilon: float, delta: float, sampling_probability: float, steps: int, before: Sequence[Event] = ()
) -> float:
    """A noise multiplier z with which so many steps of DP-SGD cost at most ``target_epsilon``, at ``delta``.

    It is the least up to 0.1 %, though never below 0.3. Seconds the first time, nothing when asked again.

    Args:
        before: what was spent of the target already.

    Raises:
        ConfigError: no noise is enough, or an argument makes no event.
    """
    if not target_epsilon > 0:
        raise ConfigError(f"target_epsilon is {target_epsilon}, expected a positive number")
    return _least_noise(target_epsilon, delta, sampling_probability, steps, tuple(before))


def rounds_left(before: Sequence[Event], round_events: Sequence[Event], budget_epsilon: float, delta: float) -> int:
    """How many more rounds of these events the budget lasts, a million at the most.

    Raises:
        ConfigError: as ``prices.price``, or a round has no events, so that it costs nothing.
    """
    if not round_events:
        raise ConfigError("a round without events costs nothing, so that no budget ends")

    def lasts(accountant: Accountant, rounds: int) -> bool:
        after = (*before, *(self_compose(event, rounds) for event in round_events))
        return epsilon(after, delta, accountant) <= budget_epsilon

    # What the fast bound allows, the exact price allows.
    surely = _last(lambda rounds: lasts("rdp", rounds), 0)
    return _last(lambda rounds: lasts("pld", rounds), surely)


@lru_cache(maxsize=64)
def _least_noise(
    target: float, delta: float, sampling_probability: float, steps: int, before: tuple[Event, ...]
) -> float:
    def meets(noise_multiplier: float, accountant: Accountant) -> bool:
        training = PoissonSampledGaussian(
            noise_multiplier=noise_multiplier, sampling_probability=sampling_probability, steps=steps
        )
        return epsilon((*before, training), delta, accountant) <= target

    if not meets(MAX_NOISE_MULTIPLIER, "pld"):
        raise ConfigError(
            f"target_epsilon {target:g} at δ = {delta:g} can be met by no noise: {epsilon(before, delta):.4g} is spent",
            hint="raise the target, or train on data of which nothing was released",
        )
    enough = MIN_NOISE_MULTIPLIER
    while not meets(enough, "rdp") and enough < MAX_NOISE_MULTIPLIER:
        enough *= 2
    # The fast bound comes close from above.
    enough = _bisected(enough / 2, enough, lambda z: meets(z, "rdp"))
    too_little = enough
    while too_little > MIN_NOISE_MULTIPLIER and meets(too_little, "pld"):
        enough, too_little = too_little, 0.9 * too_little
    return max(MIN_NOISE_MULTIPLIER, _bisected(too_little, enough, lambda z: meets(z, "pld")))


def _bisected(low: float, high: float, holds: Callable[[float], bool]) -> float:
    """The least number for which it holds, from above; it holds for ``high``."""
    while high - low > PRECISION * high:
        middle = (low + high) / 2
        low, high = (low, middle) if holds(middle) else (middle, high)
    return high


def _last(holds: Callable[[int], bool], start: int) -> int:
    """The largest number up to ``MOST_ROUNDS`` for which it holds; it holds through ``start``."""
    low, step = start, 1
    while low + step <= MAX_PROJECTED_ROUNDS and holds(low + step):
        low, step = low + step, 2 * step
    high = min(low + step, MAX_PROJECTED_ROUNDS + 1)
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if holds(middle) else (low, middle)
    return low
