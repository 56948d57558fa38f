"""Calibration: the noise multiplier for a target ε, and the number of rounds that a budget allows."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, lru_cache

from ...core.rounding import round_up
from ...errors import ConfigError
from ..events import Event, PoissonSampledGaussian, self_compose
from .accountant import Accountant, epsilon

MIN_NOISE_MULTIPLIER = 0.3  # with less, a sampled record is exposed, however rarely it is sampled
MAX_NOISE_MULTIPLIER = 2.0**20
PRECISION = 1e-3  # relative tolerance of the search
MAX_GUESSES = 6  # by interpolation, after which the search halves its interval
MAX_PROJECTED_ROUNDS = 1_000_000  # rounds_left stops counting here


def find_noise_multiplier(
    target_epsilon: float, delta: float, sampling_probability: float, steps: int, before: Sequence[Event] = ()
) -> float:
    """Return the smallest DP-SGD noise multiplier that meets the target (within 0.1%, at least 0.3).

    The result is cached. The earlier events in ``before`` count towards the target.

    Raises:
        ConfigError: The target is unreachable, or an argument is out of range.
    """
    if not target_epsilon > 0:
        raise ConfigError(f"target_epsilon is {target_epsilon}, expected a positive number")
    return _search_noise(target_epsilon, delta, sampling_probability, steps, tuple(before))


def rounds_left(before: Sequence[Event], round_events: Sequence[Event], budget_epsilon: float, delta: float) -> int:
    """Return how many more rounds of ``round_events`` fit the budget, up to MAX_PROJECTED_ROUNDS.

    Raises:
        ConfigError: ``round_events`` is empty, or ``epsilon`` rejects the arguments.
    """
    if not round_events:
        raise ConfigError(
            "cannot count the rounds left in the privacy budget: a round without privacy events costs nothing"
        )

    @cache
    def spend(rounds: int, accountant: Accountant) -> float:
        return epsilon((*before, *(self_compose(event, rounds) for event in round_events if rounds)), delta, accountant)

    # RDP is a fast upper bound on ε, so the PLD search can start from its result.
    lower_bound = _find_largest(lambda rounds: spend(rounds, "rdp"), budget_epsilon, 0)
    return _find_largest(lambda rounds: spend(rounds, "pld"), budget_epsilon, lower_bound)


@lru_cache(maxsize=64)
def _search_noise(
    target: float, delta: float, sampling_probability: float, steps: int, before: tuple[Event, ...]
) -> float:
    @cache
    def spend(noise_multiplier: float, accountant: Accountant) -> float:
        training = PoissonSampledGaussian(
            noise_multiplier=noise_multiplier, sampling_probability=sampling_probability, steps=steps
        )
        return epsilon((*before, training), delta, accountant)

    if not spend(MAX_NOISE_MULTIPLIER, "rdp") <= target and not spend(MAX_NOISE_MULTIPLIER, "pld") <= target:
        spent = round_up(epsilon(before, delta))
        raise ConfigError(
            f"target_epsilon {target:g} at δ = {delta:g} is unreachable: up to {spent:g} is already spent",
            hint="raise target_epsilon, or train on a dataset with no earlier releases",
        )
    enough = MIN_NOISE_MULTIPLIER
    while not spend(enough, "rdp") <= target and enough < MAX_NOISE_MULTIPLIER:
        enough *= 2
    # Find a close upper bound with RDP, which is fast, then refine it with PLD.
    enough = _bisect(enough / 2, enough, lambda z: spend(z, "rdp"), target)
    too_little = enough
    while too_little > MIN_NOISE_MULTIPLIER and spend(too_little, "pld") <= target:
        enough, too_little = too_little, 0.9 * too_little
    return max(MIN_NOISE_MULTIPLIER, _bisect(too_little, enough, lambda z: spend(z, "pld"), target))


def _bisect(low: float, high: float, spend: Callable[[float], float], target: float) -> float:
    """Approximate from above the smallest value at which a decreasing function meets the target, as ``high`` must.

    The result is that of bisection, so that a resumed run keeps its noise. To save calls, the search guesses the
    interval in which bisection would end, and tries only the ends of that.
    """
    failing, meeting, num_guesses = low, high, 0
    while True:
        guess, num_guesses = (failing + meeting) / 2, num_guesses + 1
        if num_guesses <= MAX_GUESSES and 0 < spend(meeting) < target < spend(failing) < math.inf:
            fraction = math.log(spend(failing) / target) / math.log(spend(failing) / spend(meeting))
            guess = min(max(failing * (meeting / failing) ** fraction, math.nextafter(failing, math.inf)), meeting)
        below, above = low, high
        while above - below > PRECISION * above:
            middle = (below + above) / 2
            below, above = (below, middle) if middle >= guess else (middle, above)
        if below <= failing and above >= meeting:
            return meeting
        tried = above if above < meeting else below
        failing, meeting = (failing, tried) if spend(tried) <= target else (tried, meeting)


def _find_largest(spend: Callable[[int], float], budget: float, start: int) -> int:
    """Return the largest count up to MAX_PROJECTED_ROUNDS at which an increasing function is within the budget.

    It must be so at ``start``, unless that is 0.
    """
    low, step = start, 1 + start // 4
    while low + step <= MAX_PROJECTED_ROUNDS and spend(low + step) <= budget:
        low, step = low + step, 2 * step
    high, num_guesses = min(low + step, MAX_PROJECTED_ROUNDS + 1), 0
    while high - low > 1:
        guess, num_guesses = (low + high) // 2, num_guesses + 1
        if num_guesses <= MAX_GUESSES and spend(low) <= budget < spend(high) < math.inf:
            fraction = (budget - spend(low)) / (spend(high) - spend(low))
            guess = min(max(low + 1, low + int(fraction * (high - low))), high - 1)
        low, high = (guess, high) if spend(guess) <= budget else (low, guess)
    return low
