"""Whether a run can be begun: its plan and its initial model, asked when it is submitted.

Whether a plan can be done asynchronously: asked when it is submitted.

Whether a plan can be done by gossip: asked when it is submitted.
"""

from __future__ import annotations

from pathlib import Path

from ..aggregators.registry import aggregator_for
from ..errors import ConfigError, FoedusError, TooFewUpdates
from ..modelfile import ModelFile
from ..plan import AggregatorPlan, Cohort, FedAvg, Plan
from ..privacy.mechanisms.central_dp import calibrate_plan, validate_central_dp, validate_central_dp_model
from ..privacy.secagg.planning.fallback import make_fallback_plan
from ..privacy.secagg.planning.small_cohorts import fit_cohort_to_masks
from ..privacy.secagg.planning.validation import min_rule_inputs, validate_secagg_model, validate_secagg_plan
from .model_update.staleness import tabulate_staleness_weights
from .notice_sources.evaluation import validate_evaluation


def validate_plan(plan: Plan) -> None:
    """Refuse a plan whose rule does not exist, or does not fit the number of updates, the reference or the privacy.

    Raises:
        ConfigError: with what to change.
    """
    validate_asynchronous_plan(plan)
    validate_gossip_plan(plan)
    validate_evaluation(plan)
    validate_central_dp(plan)
    wanted, aggregator = plan.aggregator, aggregator_for(plan.aggregator)
    if (aggregator.rule.reference == "required") != (wanted.reference is not None):
        verb = "needs" if wanted.reference is None else "has no use for"
        raise ConfigError(
            f"aggregator {wanted.name!r} {verb} a reference site",
            hint="aggregator.reference names the site whose update the others are measured by",
        )
    if plan.protection != "none":
        validate_secagg_plan(plan)
    fewest = min_rule_inputs(plan) - (wanted.reference is not None)
    try:
        aggregator.require(fewest)
    except TooFewUpdates as error:
        raise ConfigError(
            f"a round may close with {fewest} {'groups' if plan.protection == 'groups' else 'updates'}: {error}",
            hint="raise cohort.quorum (or minimum), or lower f",
        ) from None
    if (fallback := make_fallback_plan(plan)) is not None:
        validate_plan(fallback)


MAX_COUNT = (1 << 32) - 1


def prepare_plan(plan: Plan) -> Plan:
    """The plan as it is run: with a cohort that can be masked, and the noise that its privacy asks for.

    Raises:
        ConfigError: it asks for what cannot be done.
    """
    _check_counts(plan)
    plan = fit_cohort_to_masks(plan)
    validate_plan(plan)
    return calibrate_plan(plan)


def _check_counts(plan: Plan) -> None:
    """Refuse counts that an assignment cannot carry. ``Plan`` accepts them, so that stored plans stay readable."""
    for key in ("training.epochs", "training.steps", "training.batch_size", "secure.examples_per_weight"):
        table, name = key.split(".")
        if (count := getattr(getattr(plan, table), name) or 0) > MAX_COUNT:
            raise ConfigError(f"{key} is {count}, expected at most {MAX_COUNT}")


def validate_initial_model(plan: Plan, path: Path) -> None:
    """Refuse a run with this initial model.

    Raises:
        ConfigError: the file is no model, or not one for this plan, or holds what is not finite.
    """
    try:
        model = ModelFile.open(path)
        validate_secagg_model(plan, model.layout)
        validate_central_dp_model(plan, model.layout)
        model.require_finite()
    except FoedusError as error:
        raise ConfigError(str(error).replace(str(path), "the initial model"), hint=error.hint) from None


def validate_asynchronous_plan(plan: Plan) -> None:
    """Refuse an asynchronous plan with what hangs on a cohort that is named before it trains.

    Raises:
        ConfigError: with the first such thing, and what to do about it.
    """
    if plan.buffer is None:
        return
    wanted, cohort = plan.aggregator, plan.cohort
    drawn = ("fraction", "count", "over_selection", "late")
    refused = (
        (
            plan.protection in ("groups", "shares"),
            f"protection {plan.protection!r} is for sites that are named before they train: take masks or sketch",
        ),
        (
            plan.protection != "none" and plan.buffer.algorithm == "fedasync",
            "FedAsync mixes the models of single sites, which the server does not see: take buffer.algorithm fedbuff",
        ),
        (
            plan.protection != "none" and min(tabulate_staleness_weights(plan.buffer)) == 0,
            f"an update {plan.buffer.max_staleness} models old weighs less than 1/1024 of a fresh one, and in a secure "
            "sum nothing: lower buffer.max_staleness",
        ),
        (
            plan.protection != "none" and plan.secure.fallback not in (None, "none"),
            "after a sum that came to nothing the others go on as before: leave secure.fallback out",
        ),
        (
            plan.site_privacy is not None,
            "noise at the server is made for updates that weigh the same, and its account for rounds with a cohort: "
            'take privacy.unit "example"',
        ),
        (
            wanted.reference is not None,
            f"aggregator {wanted.name!r} needs the update of {wanted.reference} for every model, and nobody waits for "
            "one site: take another rule",
        ),
        (
            plan.fewest_updates > plan.buffer.size,
            f"cohort.quorum is {cohort.quorum}, above buffer.size {plan.buffer.size}",
        ),
        (
            any(getattr(cohort, name) != getattr(Cohort(), name) for name in drawn),
            f"every idle site is asked, and a late update counts: leave cohort.{', '.join(drawn)} out",
        ),
    )
    for wrong, reason in refused:
        if wrong:
            raise ConfigError(f"coordinator asynchronous: {reason}")


def validate_gossip_plan(plan: Plan) -> None:
    """Refuse a gossip plan with what hangs on the server having models.

    Raises:
        ConfigError: with the first such thing, and what to do about it.
    """
    if plan.gossip is None:
        return
    drawn = ("fraction", "count", "over_selection", "late")
    refused = (
        (
            plan.protection != "none",
            f"protection {plan.protection!r} hides updates from the server, which sees none here: leave protection out",
        ),
        (
            plan.site_privacy is not None,
            'the server has no model to which it could add noise: take privacy.unit "example"',
        ),
        (
            plan.gossip.topology != "leader" and plan.aggregator != AggregatorPlan(),
            'sites mix models themselves, and the server has none: leave [aggregator] out; gossip.mixing "clipped" '
            "withstands liars",
        ),
        (
            aggregator_for(plan.aggregator).rule.reference in ("required", "history"),
            f"{plan.aggregator.name} measures updates by others that no leader has: choose another aggregator",
        ),
        (
            plan.aggregator.buffers == "local",
            'all end with one model, buffers included: leave aggregator.buffers = "local" out',
        ),
        (
            plan.server_optimizer != FedAvg(),
            "there is no model at the server that it could optimize: leave [server_optimizer] out",
        ),
        (
            any(getattr(plan.cohort, name) != getattr(Cohort(), name) for name in drawn),
            f"every site that is there takes part: leave cohort.{', '.join(drawn)} out",
        ),
    )
    for wrong, reason in refused:
        if wrong:
            raise ConfigError(f"coordinator gossip: {reason}")
