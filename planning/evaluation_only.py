"""Plans with ``rounds = 0``, which evaluate the submitted model once and train nothing."""

from __future__ import annotations

from collections.abc import Iterator

from ..core.conflict import Conflict, raise_conflicts
from ..core.notice import Notice
from ..plan import AggregatorPlan, FedAvg, LocalTraining, Plan

_CAUSE = "rounds = 0 only evaluates the model"


def fit_evaluation_only(plan: Plan, num_sites: int) -> tuple[Plan, list[Notice]]:
    """Return the plan without the settings that only training reads, and the notices of what has changed.

    Raises:
        ConfigError: The plan asks for privacy or robustness that the run would lack, or has too few sites to mask.
    """
    raise_conflicts([*_check_training_keys(plan), *_check_masked_sites(plan, num_sites)])
    training = LocalTraining(steps=1, batch_size=plan.training.batch_size, parameters=plan.training.parameters)
    replacements = {
        "training": training,
        "algorithm": None,
        "compression": None,
        "server_optimizer": FedAvg(),
        "evaluation": plan.evaluation.model_copy(update={"every": 1, "first": False, "target": None}),
    }
    fitted = plan.model_copy(update=replacements)
    notices = []
    ignored = _list_changed_keys(plan, fitted)
    if ignored:
        notices.append(
            Notice("training_keys_ignored", f"{_CAUSE}, so it ignores {', '.join(ignored)}. Remove these keys.")
        )
    if plan.evaluation.is_pooled and plan.cohort.fewest_updates < plan.secure.min_sites:
        # Otherwise sites would pay for metrics that are too few to be unmasked.
        cohort = plan.cohort.model_copy(update={"minimum": plan.secure.min_sites})
        fitted = fitted.model_copy(update={"cohort": cohort})
    return fitted, notices


def describe_evaluation_only(plan: Plan) -> Iterator[Notice]:
    """State that a run trains nothing."""
    if not plan.trains:
        yield Notice("evaluation_only", "This run evaluates the submitted model once. No site trains.", "info")


def _check_training_keys(plan: Plan) -> Iterator[Conflict]:
    """Refuse the settings on which the author may rely to protect the records, but which cover only training."""
    if plan.protection != "none":
        hint = 'remove it; to mask the metrics, set protection = "masks" under [evaluation]'
        yield Conflict("evaluation-only/protection", f"{_CAUSE}, so protection has no updates to hide", hint)
    if plan.privacy is not None:
        hint = "remove it; to add noise to the metrics, use [evaluation.privacy]"
        yield Conflict("evaluation-only/privacy", f"{_CAUSE}, and [privacy] covers only training", hint)
    if plan.aggregator != AggregatorPlan(max_examples=plan.aggregator.max_examples):
        yield Conflict("evaluation-only/aggregator", f"{_CAUSE}, so [aggregator] has no updates", "remove it")
    if plan.coordinator != "synchronous":
        text = f"{_CAUSE}, which the {plan.coordinator} coordinator cannot do"
        yield Conflict("evaluation-only/coordinator", text, "remove coordinator and its table")
    if plan.split is not None:
        yield Conflict("evaluation-only/split", f"{_CAUSE}, which each site must hold whole", "remove [split]")


def _check_masked_sites(plan: Plan, num_sites: int) -> Iterator[Conflict]:
    if not plan.evaluation.is_pooled:
        return
    needed, cohort = plan.secure.min_sites, plan.cohort
    for key, size in (("cohort.count", cohort.count), ("cohort.quorum", cohort.quorum)):
        if size is not None and size < needed:
            text = f"masked metrics need {needed} sites, but {key} is {size}"
            yield Conflict("evaluation-only/masked-cohort", text, f"raise {key} to {needed}")
    if 0 < num_sites < needed and cohort.minimum < needed:
        text = f"masked metrics need {needed} sites, but the plan has {num_sites}"
        yield Conflict("evaluation-only/masked-sites", text, "add sites, or remove evaluation.protection")


def _list_changed_keys(plan: Plan, fitted: Plan) -> list[str]:
    keys = []
    for table in ("training", "evaluation"):
        before, after = getattr(plan, table), getattr(fitted, table)
        for key, value in before:
            if key != "stated_defaults" and value is not None and value != getattr(after, key):
                keys.append(f"{table}.{key}")
    for table in ("algorithm", "compression", "server_optimizer"):
        if getattr(plan, table) != getattr(fitted, table):
            keys.append(f"[{table}]")
    return keys
