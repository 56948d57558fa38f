"""Central (client-level) DP, where the server adds the noise: calibration, privacy events and plan checks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache

from ...core.conflict import Conflict
from ...errors import ConfigError
from ...models.layout import Layout
from ...plan import Plan, SitePrivacy
from ..accounting.accountant import epsilon
from ..accounting.calibration import find_noise_multiplier, rounds_left
from ..events import Event, Gaussian, MatrixGaussian, PoissonSampledGaussian, self_compose
from .adaptive_clipping import sum_multiplier
from .gaussian import deviation
from .tree import noise_increment, prefix_nodes, sensitivity


def calibrate_plan(plan: Plan) -> Plan:
    """Return the plan with a noise multiplier, derived from ``target_epsilon`` if the plan sets none.

    Calibration takes seconds if sites are sampled.

    Raises:
        ConfigError: The target is unreachable or allows no round, or the cohort is too small for adaptive clipping.
    """
    privacy = plan.site_privacy
    if privacy is None:
        return plan
    target, delta = privacy.target_epsilon, privacy.delta
    if privacy.noise_multiplier is None and target is not None:
        if privacy.mechanism == "tree":
            noise = _sensitivity(privacy, plan.rounds) * find_noise_multiplier(target, delta, 1.0, 1)
        else:
            noise = find_noise_multiplier(target, delta, sampling_probability(plan), plan.rounds)
        privacy = privacy.model_copy(update={"noise_multiplier": noise})
        plan = plan.model_copy(update={"privacy": privacy})
    if privacy.clipping == "adaptive":
        sum_multiplier(get_noise_multiplier(privacy), expected_sites(plan))
    if target is not None and rounds_within_budget(plan) == 0:
        spent = epsilon(build_round_events(plan, 1), delta)
        scope = "the run" if privacy.mechanism == "tree" else "one round"
        raise ConfigError(
            f"privacy.target_epsilon is {target:g}, and {scope} "
            f"with noise_multiplier {get_noise_multiplier(privacy):g} costs "
            f"{spent:.4g}",
            hint="remove noise_multiplier, so that the server calibrates it for all rounds",
        )
    return plan


def get_noise_multiplier(privacy: SitePrivacy) -> float:
    """Return the noise multiplier of a calibrated plan."""
    if privacy.noise_multiplier is None:
        raise ConfigError("the plan's noise_multiplier has not been calibrated from its target_epsilon")
    return privacy.noise_multiplier


def sampling_probability(plan: Plan) -> float:
    """Return each site's probability of joining a round, or 1 without amplification by sampling."""
    privacy = plan.site_privacy
    if privacy is None or privacy.population is None:
        return 1.0
    return expected_sites(plan) / privacy.population


def expected_sites(plan: Plan) -> int:
    """Return the divisor of each round's sum. Unlike the number of responding sites, it is public."""
    if plan.cohort.count is None:
        raise ConfigError("central DP divides the sum by cohort.count, which the plan does not set")
    return plan.cohort.count


def deviation_of_mean(plan: Plan, clip_norm: float, num_coordinates: int) -> float:
    """Return the standard deviation of the noise on each coordinate of the mean."""
    privacy, expected = plan.site_privacy, expected_sites(plan)
    assert privacy is not None  # noqa: S101  (checked by the caller)
    noise_multiplier = get_noise_multiplier(privacy)
    if privacy.clipping == "adaptive":
        noise_multiplier = sum_multiplier(noise_multiplier, expected)
    return deviation(noise_multiplier, clip_norm / expected, num_coordinates)


def noise_in_round(privacy: SitePrivacy, round: int) -> Mapping[int, int]:
    """Return the rounds whose noise enters this round's sum, each with its sign, 1 or -1."""
    return noise_increment(round) if privacy.mechanism == "tree" else {round: 1}


def noise_needed_after(privacy: SitePrivacy, round: int) -> frozenset[int]:
    """Return the rounds whose noise secrets must be kept for later rounds."""
    return prefix_nodes(round) if privacy.mechanism == "tree" else frozenset()


def count_rest_rounds(plan: Plan) -> int:
    """Return the number of rounds that a site must skip after taking part, under tree aggregation."""
    privacy = plan.site_privacy
    if privacy is None or privacy.mechanism != "tree":
        return 0
    return (privacy.separation or plan.rounds) - 1


def build_round_events(plan: Plan, round: int) -> tuple[Event, ...]:
    """Return a round's privacy events. Tree aggregation charges the whole run to round 1."""
    privacy = plan.site_privacy
    if privacy is None:
        return ()
    noise = get_noise_multiplier(privacy)
    if privacy.mechanism == "tree":
        event = MatrixGaussian(noise_multiplier=noise, sensitivity=_sensitivity(privacy, plan.rounds))
        return (event,) if round == 1 else ()
    if privacy.population is None:
        return (Gaussian(noise_multiplier=noise),)
    return (PoissonSampledGaussian(noise_multiplier=noise, sampling_probability=sampling_probability(plan), steps=1),)


def rounds_within_budget(plan: Plan) -> int:
    """Return how many of the plan's rounds fit its ``target_epsilon``, or all if it has none."""
    privacy = plan.site_privacy
    if privacy is None or privacy.target_epsilon is None:
        return plan.rounds
    target, delta = privacy.target_epsilon, privacy.delta
    (event,) = build_round_events(plan, 1)
    if privacy.mechanism == "tree":
        return plan.rounds if epsilon((event,), delta) <= target else 0
    if epsilon((self_compose(event, plan.rounds),), delta) <= target:
        return plan.rounds
    return _rounds_within(event, target, delta)


@lru_cache(maxsize=64)
def _rounds_within(event: Event, target: float, delta: float) -> int:
    return rounds_left((), (event,), target, delta)


def _sensitivity(privacy: SitePrivacy, rounds: int) -> float:
    return sensitivity(rounds, min(rounds, privacy.separation or rounds))


def list_central_dp_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Yield the settings that would invalidate the central DP guarantee."""
    privacy, rule, cohort = plan.site_privacy, plan.aggregator, plan.cohort
    if privacy is None:
        return
    is_masked = plan.mode.reveals_only_sum
    checks = {
        "cohort-size": (
            cohort.count is None and plan.coordinator == "synchronous",
            "set cohort.count: the sum must be divided by a fixed number, or the noise would depend on who responds",
        ),
        "example-weights": (
            rule.weighting == "examples",
            "remove aggregator.weighting: the noise is calibrated for equal weights, and would not hide a site that "
            "reports more examples",
        ),
        "robust-rule": (
            rule.name != "mean" or bool(rule.pre),
            f"aggregator {rule.name!r}{' with pre' if rule.pre else ''} compares updates, so one site can change "
            "the result by more than the noise hides: use mean, without pre",
        ),
        "second-bound": (
            rule.clip_norm is not None or rule.reject_norm is not None,
            "privacy.clip_norm already bounds every update: remove aggregator.clip_norm and reject_norm",
        ),
        "distributed-dp": (
            plan.secure.noise != "none",
            "either the sites or the server may add noise, not both: remove secure.noise or [privacy]",
        ),
        "masked-bound": (
            is_masked and plan.secure.clip_norm != privacy.clip_norm,
            f"with secure aggregation every site clips its own update: set secure.clip_norm to {privacy.clip_norm:g} "
            "too",
        ),
        "masked-mechanism": (
            is_masked
            and (privacy.clipping == "adaptive" or privacy.population is not None or privacy.mechanism == "tree"),
            "secure aggregation needs a fixed clip norm and cohort size, and its rounds can abort: remove "
            "privacy.clipping, population and mechanism",
        ),
        "late-updates": (
            cohort.late != "drop",
            "a late update belongs to a sum that was already released: set cohort.late to drop",
        ),
        "population": (
            privacy.population is not None and cohort.count is not None and cohort.count > privacy.population,
            f"cohort.count is {cohort.count}, above privacy.population {privacy.population}",
        ),
        "poisson-quorum": (
            privacy.population is not None and (cohort.quorum is not None or cohort.over_selection > 0),
            "Poisson sampling gives a cohort of any size, even 0: remove cohort.quorum and over_selection",
        ),
    }
    for name, (violated, reason) in checks.items():
        if violated:
            yield Conflict(f"central-dp/{name}", f"central DP: {reason}")


def validate_central_dp_model(plan: Plan, layout: Layout) -> None:
    """Raise ``ConfigError`` if the model has buffers or counters that would be aggregated without noise."""
    others = layout.num_sent_buffers + layout.num_counters
    if plan.site_privacy is not None and others and plan.aggregator.buffers != "local":
        raise ConfigError(
            f"central DP: the model has {others} values in buffers and counters (such as BatchNorm statistics), "
            "which get no noise",
            hint='set aggregator.buffers to "local", so that each site keeps its own',
        )
