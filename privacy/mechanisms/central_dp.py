"""What a plan's noise at the server comes to: how much, in which rounds, and the events that the account is of.

Whether noise at the server can keep what a plan promises each site: asked of the plan before anything begins.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from ...errors import ConfigError
from ...layout import Layout
from ...plan import Plan, SitePrivacy
from ..accounting.accountant import epsilon
from ..accounting.calibration import find_noise_multiplier, rounds_left
from ..events import Event, Gaussian, MatrixGaussian, PoissonSampledGaussian, self_compose
from .adaptive_clipping import sum_multiplier
from .gaussian import deviation
from .tree import noise_increment, prefix_nodes, sensitivity


def calibrate_plan(plan: Plan) -> Plan:
    """The plan, with the noise multiplier that its target needs where it names none. Seconds if sites are sampled.

    Raises:
        ConfigError: no noise meets the target, the noise named is too little for a single round, or the sites are too
            few for adaptive clipping.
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
        what = "the run" if privacy.mechanism == "tree" else "one round"
        raise ConfigError(
            f"privacy.target_epsilon is {target:g}, and {what} "
            f"with noise_multiplier {get_noise_multiplier(privacy):g} costs "
            f"{spent:.4g}",
            hint="leave noise_multiplier out: the server takes as much noise as all rounds need",
        )
    return plan


def get_noise_multiplier(privacy: SitePrivacy) -> float:
    """The noise multiplier of a plan that was submitted."""
    if privacy.noise_multiplier is None:
        raise ConfigError("the plan's noise was never worked out from its target_epsilon")
    return privacy.noise_multiplier


def sampling_probability(plan: Plan) -> float:
    """With which each site is drawn into a round; 1 where the account counts on nothing."""
    privacy = plan.site_privacy
    if privacy is None or privacy.population is None:
        return 1.0
    return expected_sites(plan) / privacy.population


def expected_sites(plan: Plan) -> int:
    """What each round's sum is divided by: public, unlike the number of sites that have answered."""
    if plan.cohort.count is None:
        raise ConfigError("the sum is divided by cohort.count, and the plan has none")
    return plan.cohort.count


def deviation_of_mean(plan: Plan, clip_norm: float, num_coordinates: int) -> float:
    """The standard deviation of the noise in each coordinate of a sum over ``expected_sites``."""
    privacy, expected = plan.site_privacy, expected_sites(plan)
    assert privacy is not None  # noqa: S101  (who asks has seen to it)
    noise_multiplier = get_noise_multiplier(privacy)
    if privacy.clipping == "adaptive":
        noise_multiplier = sum_multiplier(noise_multiplier, expected)
    return deviation(noise_multiplier, clip_norm / expected, num_coordinates)


def noise_in_round(privacy: SitePrivacy, round: int) -> Mapping[int, int]:
    """Which rounds' noise is in this one's sum: 1 is added, -1 taken away."""
    return noise_increment(round) if privacy.mechanism == "tree" else {round: 1}


def noise_needed_after(privacy: SitePrivacy, round: int) -> frozenset[int]:
    """The rounds whose noise is needed again in a later one."""
    return prefix_nodes(round) if privacy.mechanism == "tree" else frozenset()


def count_rest_rounds(plan: Plan) -> int:
    """In how many rounds after one that it was in a site is in none."""
    privacy = plan.site_privacy
    if privacy is None or privacy.mechanism != "tree":
        return 0
    return (privacy.separation or plan.rounds) - 1


def build_round_events(plan: Plan, round: int) -> tuple[Event, ...]:
    """What a round adds to the account: a tree's first round all that the run will have cost, its others nothing."""
    privacy = plan.site_privacy
    if privacy is None:
        return ()
    noise = get_noise_multiplier(privacy)
    if privacy.mechanism == "tree":
        whole = MatrixGaussian(noise_multiplier=noise, sensitivity=_sensitivity(privacy, plan.rounds))
        return (whole,) if round == 1 else ()
    if privacy.population is None:
        return (Gaussian(noise_multiplier=noise),)
    return (PoissonSampledGaussian(noise_multiplier=noise, sampling_probability=sampling_probability(plan), steps=1),)


def rounds_within_budget(plan: Plan) -> int:
    """How many of the plan's rounds its ``target_epsilon`` lasts: all of them where it has none."""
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


def validate_central_dp(plan: Plan) -> None:
    """Refuse a plan under which one site's part in a sum is not bounded, or its noise not what was promised.

    Raises:
        ConfigError: with the first such thing, and what to do about it.
    """
    privacy, wanted, cohort = plan.site_privacy, plan.aggregator, plan.cohort
    if privacy is None:
        return
    refused = (
        (
            cohort.count is None,
            "noise for a mean over however many sites there are would shrink with them: give cohort.count, which the "
            "sum is divided by",
        ),
        (
            wanted.weighting == "examples",
            "a site that weighs more than others would stand out from noise made for equal ones, by as much as it "
            "says of itself: leave aggregator.weighting out",
        ),
        (
            wanted.name != "mean" or bool(wanted.pre),
            f"aggregator {wanted.name!r}{' with pre' if wanted.pre else ''} compares updates, so that one site changes "
            "what the others weigh, by more than any noise here is made for: take mean, without pre",
        ),
        (
            wanted.clip_norm is not None or wanted.reject_norm is not None,
            "privacy.clip_norm bounds every update: leave aggregator.clip_norm and reject_norm out",
        ),
        *_under_protection(plan, privacy),
        (cohort.late != "drop", "a late update is of a round whose sum was released: set cohort.late to drop"),
        (
            privacy.population is not None and cohort.count is not None and cohort.count > privacy.population,
            f"cohort.count is {cohort.count}, above privacy.population {privacy.population}",
        ),
        (
            privacy.population is not None and (cohort.quorum is not None or cohort.over_selection > 0),
            "each site is drawn by itself, and a round takes as many as there are, even none: leave cohort.quorum and "
            "over_selection out",
        ),
    )
    for wrong, reason in refused:
        if wrong:
            raise ConfigError(f"privacy for each site: {reason}")


def _under_protection(plan: Plan, privacy: SitePrivacy) -> tuple[tuple[bool, str], ...]:
    if plan.protection == "none":
        return ()
    return (
        (
            plan.protection != "masks",
            f"protection {plan.protection!r} shows the server more than one sum, and this noise is for one: take masks",
        ),
        (
            plan.secure.noise != "none",
            "noise is added by the sites or by the server: leave secure.noise or [privacy] out",
        ),
        (
            plan.secure.clip_norm != privacy.clip_norm,
            f"under masks every site clips its own update: set secure.clip_norm to {privacy.clip_norm:g} too",
        ),
        (
            privacy.clipping == "adaptive" or privacy.population is not None or privacy.mechanism == "tree",
            "under masks the clip norm is fixed, the cohort has its size, and a round may come to nothing: leave "
            "clipping, population and mechanism out",
        ),
    )


def validate_central_dp_model(plan: Plan, layout: Layout) -> None:
    """Refuse a model of which something would be released without noise.

    Raises:
        ConfigError: it has buffers or counters that are to be averaged.
    """
    others = layout.num_buffers + layout.num_counters
    if plan.site_privacy is not None and others and plan.aggregator.buffers != "local":
        raise ConfigError(
            f"privacy for each site: the model has {others} values in buffers and counters, which get no noise",
            hint='set aggregator.buffers to "local", so that each site keeps its own',
        )
