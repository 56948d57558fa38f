"""Validation of a run's plan and initial model at submission."""

from __future__ import annotations

from pathlib import Path

from ..aggregators.registry import aggregator_for
from ..algorithms.personalised import add_global_metrics
from ..algorithms.registry import algorithm_for
from ..algorithms.validation import fit_algorithm, validate_algorithm, validate_algorithm_model
from ..committee.planning import fit_cohort_to_committee, validate_committee_plan
from ..errors import ConfigError, FoedusError, TooFewUpdates
from ..layout import Layout
from ..modelfile import ModelFile
from ..plan import AggregatorPlan, Cohort, FedAvg, Plan
from ..privacy.mechanisms.central_dp import calibrate_plan, validate_central_dp, validate_central_dp_model
from ..privacy.secagg.parameters.descriptor import MAX_SITES
from ..privacy.secagg.planning.fallback import make_fallback_plan
from ..privacy.secagg.planning.small_cohorts import fit_cohort_to_masks, fit_quorum_to_federation
from ..privacy.secagg.planning.validation import min_rule_inputs, validate_secagg_model, validate_secagg_plan
from ..update_compression.uploads import shrink_layout
from ..update_compression.validation import validate_compression
from .notices.evaluation import validate_evaluation
from .staleness import tabulate_staleness_weights

MAX_COUNT = (1 << 32) - 1  # counts are sent to the sites as uint32
_SAMPLING_KEYS = ("fraction", "count", "over_selection", "late")


def validate_plan(plan: Plan) -> None:
    """Check that a plan's coordinator, aggregation rule, cohort size and privacy settings are compatible.

    Args:
        plan: The plan to check.

    Raises:
        ConfigError: The plan cannot be run. The message names the setting to change.
    """
    validate_split_plan(plan)
    validate_algorithm(plan)
    validate_asynchronous_plan(plan)
    validate_gossip_plan(plan)
    validate_compression(plan)
    validate_evaluation(plan)
    validate_central_dp(plan)
    settings, aggregator = plan.aggregator, aggregator_for(plan.aggregator)
    if plan.protection == "committee":
        validate_committee_plan(plan)
        return
    validate_server_half(plan)
    if (aggregator.rule.reference == "required") != (settings.reference is not None):
        verb = "needs" if settings.reference is None else "does not use"
        raise ConfigError(
            f"aggregator {settings.name!r} {verb} a reference site",
            hint="aggregator.reference names the trusted site whose update the others are compared with",
        )
    if plan.protection != "none":
        validate_secagg_plan(plan)
    fewest = min_rule_inputs(plan) - (settings.reference is not None)
    try:
        aggregator.require(fewest)
    except TooFewUpdates as error:
        inputs = "groups, each counting as one site" if plan.protection == "groups" else "updates"
        raise ConfigError(
            f"a round may close with {fewest} {inputs}: {error}",
            hint="raise cohort.quorum or cohort.minimum, or lower aggregator.f",
        ) from None
    if (fallback := make_fallback_plan(plan)) is not None:
        validate_plan(fallback)


def fit_plan(plan: Plan, num_sites: int = 0) -> Plan:
    """Fit the cohort to secure aggregation among ``num_sites`` sites (0 if unknown), and validate the result.

    Raises:
        ConfigError: The plan cannot be run.
    """
    _check_counts(plan)
    plan = fit_cohort_to_masks(fit_quorum_to_federation(plan.pin_protection(), num_sites))
    plan = fit_algorithm(fit_cohort_to_committee(plan, num_sites))
    validate_plan(plan)
    return add_global_metrics(plan)


def prepare_plan(plan: Plan, num_sites: int = 0) -> Plan:
    """Return the plan that a run stores: that of ``fit_plan``, with its DP noise calibrated."""
    return calibrate_plan(fit_plan(plan, num_sites))


def _check_counts(plan: Plan) -> None:
    """Refuse counts that the wire format cannot carry. ``Plan`` accepts them, so that stored plans stay readable."""
    for key in ("training.epochs", "training.steps", "training.batch_size", "secure.examples_per_weight"):
        table, name = key.split(".")
        if (count := getattr(getattr(plan, table), name) or 0) > MAX_COUNT:
            raise ConfigError(f"{key} is {count}, expected at most {MAX_COUNT}")
    if plan.protection != "none" and (needed := plan.cohort.sites_needed) > MAX_SITES:
        raise ConfigError(f"the cohort needs {needed} sites, but secure aggregation supports at most {MAX_SITES}")


def validate_layout(plan: Plan, layout: Layout, *, size_only: bool = False) -> None:
    """Raise ConfigError unless the plan can aggregate a model with this layout or, with ``size_only``, of its size."""
    if plan.protection != "committee":
        validate_secagg_model(plan, shrink_layout(layout, plan.upload_compression))
    validate_central_dp_model(plan, layout)
    validate_algorithm_model(plan, layout, size_only=size_only)


def validate_initial_model(plan: Plan, path: Path) -> None:
    """Raise ConfigError unless the file holds a model that suits the plan and has only finite values."""
    try:
        model = ModelFile.open(path)
        validate_layout(plan, model.layout)
        model.require_finite()
    except FoedusError as error:
        raise ConfigError(str(error).replace(str(path), "the initial model"), hint=error.hint) from None


def validate_asynchronous_plan(plan: Plan) -> None:
    """Raise ConfigError for the first setting that asynchronous training does not support."""
    if plan.buffer is None:
        return
    settings, cohort = plan.aggregator, plan.cohort
    checks = (
        (
            plan.protection in ("groups", "shares"),
            f"protection {plan.protection!r} needs a cohort that is fixed before training: use 'auto'",
        ),
        (
            plan.protection != "none" and plan.buffer.algorithm == "fedasync",
            'FedAsync needs individual updates, which secure aggregation hides: set buffer.algorithm = "fedbuff"',
        ),
        (
            plan.protection != "none" and min(tabulate_staleness_weights(plan.buffer)) == 0,
            f"an update with staleness {plan.buffer.max_staleness} has less than 1/1024 of the weight of a fresh one, "
            "which secure aggregation rounds to zero: lower buffer.max_staleness",
        ),
        (
            plan.protection not in ("none", "committee") and plan.secure.fallback not in (None, "none"),
            "training continues in the same mode after a failed secure aggregation: remove secure.fallback",
        ),
        (
            plan.site_privacy is not None,
            "central DP needs equally weighted updates, and a cohort in each round for its accounting: "
            'set privacy.unit = "example"',
        ),
        (
            settings.reference is not None,
            f"aggregator {settings.name!r} needs an update from {settings.reference} in every round, but asynchronous "
            "rounds do not wait for a particular site: choose another aggregator",
        ),
        (
            (cohort.quorum or 0 if plan.protection == "committee" else plan.fewest_updates) > plan.buffer.size,
            f"cohort.quorum is {cohort.quorum}, above buffer.size {plan.buffer.size}",
        ),
        (
            any(getattr(cohort, name) != getattr(Cohort(), name) for name in _SAMPLING_KEYS),
            f"every idle site trains and late updates count: remove cohort.{', '.join(_SAMPLING_KEYS)}",
        ),
    )
    for unsupported, reason in checks:
        if unsupported:
            raise ConfigError(f"invalid plan for an asynchronous run: {reason}")


def validate_gossip_plan(plan: Plan) -> None:
    """Raise ConfigError for the first setting that gossip does not support, since the server holds no model."""
    if plan.gossip is None:
        return
    checks = (
        (
            plan.protection != "none",
            f"protection {plan.protection!r} hides updates from the server, which receives none: remove protection",
        ),
        (
            plan.site_privacy is not None,
            'central DP needs a model at the server: set privacy.unit = "example"',
        ),
        (
            plan.gossip.topology != "leader" and plan.aggregator != AggregatorPlan(),
            'sites mix models with their neighbours: remove [aggregator], and set gossip.mixing = "clipped" '
            "to tolerate Byzantine sites",
        ),
        (
            aggregator_for(plan.aggregator).rule.reference in ("required", "history"),
            f"{plan.aggregator.name} needs a reference update, which the site that merges the models lacks: "
            "choose another aggregator",
        ),
        (
            plan.aggregator.buffers == "local",
            'all sites end with the same model, including its buffers: remove aggregator.buffers = "local"',
        ),
        (
            plan.server_optimizer != FedAvg(),
            "the server has no model to optimize: remove [server_optimizer]",
        ),
        (
            any(getattr(plan.cohort, name) != getattr(Cohort(), name) for name in _SAMPLING_KEYS),
            f"every connected site takes part: remove cohort.{', '.join(_SAMPLING_KEYS)}",
        ),
    )
    for unsupported, reason in checks:
        if unsupported:
            raise ConfigError(f"invalid plan for a gossip run: {reason}")


def validate_split_plan(plan: Plan) -> None:
    """Raise ConfigError with every setting that split learning does not support, or whose guarantee it voids."""
    if plan.split is None:
        return
    checks = (
        (
            plan.coordinator != "synchronous",
            'the split worker serves only synchronous rounds: set coordinator = "synchronous"',
        ),
        (
            plan.protection != "none",
            f"protection {plan.protection!r} would hide nothing, because the server relays each site's activations "
            "and the split worker computes its update: remove protection",
        ),
        (
            plan.example_privacy is not None,
            "DP-SGD's guarantee does not cover the activations, which leave a site without noise: remove [privacy]",
        ),
        (
            plan.evaluation.protected,
            "private or masked metrics would hide nothing, because evaluation sends the activations of every held-out "
            "example: remove evaluation.privacy and evaluation.protection",
        ),
        (
            plan.aggregator.buffers == "local",
            'the split worker keeps nothing between rounds: remove aggregator.buffers = "local"',
        ),
        (
            plan.algorithm is not None,
            "an algorithm needs the whole model at the site: remove [algorithm]; for FedProx, set training.proximal_mu",
        ),
        (
            bool(plan.upload_compression or plan.download_compression),
            "codecs compress models and updates, which the sites do not transfer, and not activations: "
            "remove [compression]",
        ),
    )
    if reasons := [reason for unsupported, reason in checks if unsupported]:
        raise ConfigError(f"invalid plan for split learning: {'. Also, '.join(reasons)}")


def validate_server_half(plan: Plan) -> None:
    """Raise ConfigError if the aggregation rule keeps state, whose place the algorithm's server half needs."""
    algorithm = algorithm_for(plan.algorithm)
    if algorithm and algorithm.has_server_half() and aggregator_for(plan.aggregator).rule.reference != "none":
        raise ConfigError(
            f"algorithm {algorithm.name!r} cannot be combined with aggregator {plan.aggregator.name!r}: the rule "
            "compares updates with a reference or with earlier rounds, which the algorithm's server half does not keep",
            hint='use a rule such as "median" or "multi-krum", or choose another algorithm',
        )
