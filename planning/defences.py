"""The three defences of a study: what a federation that is too small for them gets, and which of them a plan lacks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from ..core.conflict import Conflict, raise_conflicts
from ..core.notice import Notice
from ..errors import ConfigError
from ..plan import AUTO_ROUNDS, DEFAULT_EPSILON, MIN_MASKED_SITES, Plan, SecureAggregation, has_default_epsilon
from .ported_training import describe_ported


@dataclass(frozen=True, slots=True)
class MissingDefence:
    """A defence that a study lacks, with one sentence on what follows from that."""

    name: Literal["secure aggregation", "differential privacy", "robust aggregation"]
    text: str


def list_missing_defences(plan: Plan) -> list[MissingDefence]:
    """Return the defences that a resolved or stored plan lacks. A plan that only evaluates needs none of them."""
    if not plan.trains:
        return []
    missing, mixing = [], plan.gossip.mixing if plan.gossip else None
    if not plan.mode.hides_updates and mixing != "masked":
        reader = "other sites see each site's model" if plan.gossip else "the server sees each site's update"
        noise = ", with its DP-SGD noise" if plan.example_privacy else ""
        missing.append(MissingDefence("secure aggregation", f"Secure aggregation is off: {reader}{noise}."))
    if plan.privacy is None and not plan.noises_sum:
        is_exact = plan.evaluation.every and not plan.evaluation.protected
        metrics = ", and so can each site's exact metrics" if is_exact else ""
        text = f"Differential privacy is off: the model can reveal single records{metrics}."
        missing.append(MissingDefence("differential privacy", text))
    if plan.aggregator.name == "mean" and mixing != "clipped":
        text = "Robust aggregation is off: one malicious site can ruin the model."
        missing.append(MissingDefence("robust aggregation", text))
    return missing


def describe_non_private(task: Any) -> str:
    """Return what a task is if it cannot use DP-SGD, such as "a Flower client", or "". No record is read."""
    if (ported := describe_ported(task)) is not None and ported.has_own_loop:
        return "a Flower client"
    if not hasattr(task, "train_privately"):
        return "a task with its own training code"
    inner = task
    while getattr(inner, "task", inner) is not inner:
        inner = inner.task
    return "a task with its own train_function" if getattr(inner, "train_function", None) else ""


def refuse_without_dp_sgd(what: str) -> ConfigError:
    """Return the error for a plan with DP-SGD and a task, such as "a Flower client", that cannot use it."""
    return ConfigError(
        f"the plan has DP-SGD, which is the default, but {what} cannot use it",
        hint='to train without differential privacy, write privacy = "none" in the plan (privacy=None in Python), '
        "and have each site join with --max-epsilon none; for DP-SGD, use a TorchTask",
    )


def require_stated_epsilon(
    privacy: object, rounds: int, *, default_rounds: int = AUTO_ROUNDS, has_test_data: bool = True
) -> None:
    """Raise ConfigError if a real run looks like a pilot, but would spend a site's whole budget by default."""
    if not has_default_epsilon(privacy) or not rounds or (rounds >= default_rounds and has_test_data):
        return
    what = f"has rounds = {rounds}" if rounds < default_rounds else "would be evaluated on no test data"
    text = f"the run {what} and states no ε, so it would spend ε = {DEFAULT_EPSILON:g}, a site's whole default budget"
    hint = (
        "try the plan in a simulation or with --trial, which spend nothing, or state the run's ε, as in "
        f"privacy = {{ target_epsilon = 2 }}; to spend the whole budget, state {DEFAULT_EPSILON:g}"
    )
    raise_conflicts([Conflict("defaults/unstated-epsilon", text, hint)])


def fit_defaults_to_sites(plan: Plan, num_sites: int) -> tuple[Plan, list[Notice]]:
    """Give up the default rule and the default secure aggregation if there are only one or two sites.

    A sum of two updates hides neither from the other site, and neither site can be outvoted. DP-SGD still protects the
    records, and each site must accept that the server sees its noisy update. What the plan states stays as it is.

    Raises:
        ConfigError: The plan has no DP-SGD, so that nothing would protect the updates.
    """
    if not num_sites or max(num_sites, plan.cohort.sites_needed) >= MIN_MASKED_SITES:
        return plan, []
    lost, sites = [], "one site" if num_sites == 1 else f"{num_sites} sites"
    if _leaves_masks_open(plan):
        if plan.example_privacy is None or plan.shares_noise:
            text = f"secure aggregation needs {MIN_MASKED_SITES} sites, but the plan has {sites}"
            hint = 'add sites, use DP-SGD with local noise, or write protection = "none" to send plain updates'
            raise_conflicts([Conflict("defaults/too-few-sites", text, hint)])
        plan = plan.model_copy(update={"protection": "none", "secure": SecureAggregation()}).pin_protection()
        lost.append("secure aggregation")
    if plan.leaves_rule_open and plan.aggregator.f is None and not plan.mode.hides_updates:
        plan = plan.model_copy(update={"aggregator": plan.aggregator.model_copy(update={"name": "mean"})})
        lost.append("robust aggregation")
    if not lost:
        return plan, []
    text = (
        f"With {sites}, the run has DP-SGD but no {' and no '.join(lost)}. To wait for more sites instead, submit it "
        f"with cohort.minimum = {MIN_MASKED_SITES}."
    )
    return plan, [Notice("too_few_to_hide", text)]


def _leaves_masks_open(plan: Plan) -> bool:
    """Return whether the plan has secure aggregation only by default. Serialisation states the derived limits."""
    if not plan.leaves_protection_open or (plan.gossip is not None and plan.gossip.mixing == "masked"):
        return False
    return plan.secure == plan.model_copy(update={"secure": SecureAggregation()}).resolve_secure_defaults()
