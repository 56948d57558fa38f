"""The aggregation rule that ``aggregator.name = "robust"`` stands for. docs/results/robustness.md has the evidence."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from ..core.conflict import Conflict, raise_conflicts
from ..core.extensions import TABULAR_TASK
from ..core.notice import Notice
from ..core.protections import Access
from ..plan import AGREEMENT, ROBUST, Plan
from ..protos.features import mixes_by_agreement

RULE_OPTIONS = ("m", "iterations", "clip", "selections", "coordinates", "parameters", "reference")
_TRUSTED_LEADER = (
    "No rule binds the leader, and every site takes turns as leader: a malicious site can then replace the model. "
    'To trust no leader, set gossip.topology = "full".'
)


@dataclass(frozen=True, slots=True)
class RuleChoice:
    """A plan that names a concrete rule.

    Attributes:
        notice: Which rule was selected and why, or None if the plan named one itself.
    """

    plan: Plan
    notice: Notice | None = None


def choose_rule(plan: Plan, num_sites: int = 0) -> RuleChoice:
    """Replace "robust" by the rule that suits the plan. ``aggregator.f`` defaults to 1.

    Args:
        plan: Any plan.
        num_sites: Number of sites that train, or 0 if unknown.

    Raises:
        ConfigError: The plan cannot have a robust rule, or sets options that depend on the rule.
    """
    if plan.aggregator.name != ROBUST:
        return RuleChoice(plan)
    f = 1 if plan.aggregator.f is None else plan.aggregator.f
    raise_conflicts([*_check_options(plan), *_check_plan(plan, f, num_sites)])
    settings, reason = _select(plan)
    text = f'aggregator.name = "robust" selected {settings["name"]} with f = {f}. {reason}'
    promises_little = settings["name"] != "geometric-median" and not (settings["name"] == AGREEMENT and plan.is_tuned)
    if plan.gossip is not None:
        text += f" {_TRUSTED_LEADER}"
        promises_little = True
    return RuleChoice(
        plan.model_copy(update={"aggregator": plan.aggregator.model_copy(update=settings | {"f": f})}),
        Notice("rule_selected", text, "warning" if promises_little else "info"),
    )


def _select(plan: Plan) -> tuple[dict[str, Any], str]:
    if plan.example_privacy is not None:
        return _select_for_dp_sgd(plan)
    return {"name": "geometric-median", "parameters": {"smoothing": "auto"}}, (
        "With smoothing, it weights similar updates equally and clips distant ones, so a site with unusual data still "
        "contributes. Example counts are ignored, because a Byzantine site can report any count."
    )


def _select_for_dp_sgd(plan: Plan) -> tuple[dict[str, Any], str]:
    obstacle = find_agreement_obstacle(plan)
    if obstacle:
        return {"name": "trimmed-mean"}, (
            f'The rule for DP-SGD, "{AGREEMENT}", {obstacle}. The trimmed mean stops faulty sites and simple attacks, '
            "but an attacker who knows the rule can still ruin the model, and a class that only one site has may be "
            "lost. Check the model on data that you trust."
        )
    return {"name": AGREEMENT}, _explain_agreement(plan)


def _explain_agreement(plan: Plan) -> str:
    reason = "It clips the noisy updates, and lowers the weight of up to f sites that keep opposing the others."
    if not plan.is_tuned and plan.task != TABULAR_TASK:
        reason += ' Without privacy.tune = "auto", an attacker who knows the rule can still ruin the model.'
    else:
        reason += " With few sites and much noise, an attacker can still do great harm: simulate one first."
    return reason + " A class that only one site has may be lost."


def describe_mixing_rule(plan: Plan) -> Iterator[Notice]:
    """State whether clipped gossip with automatic DP-SGD settings applies the rule "agreement"."""
    if plan.gossip is None or plan.gossip.mixing != "clipped":
        return
    if mixes_by_agreement(plan):
        text = f'Each site applies the rule "{AGREEMENT}" with f = {plan.gossip.liars} to the models that it receives.'
        yield Notice("rule_selected", f"{text} {_explain_agreement(plan)}", "info")
        return
    fix = 'set gossip.topology = "full", without gossip.clip or [algorithm]'
    text = "Clipping alone does not stop an attacker who sends poison in place of the noise of DP-SGD."
    yield Notice("rule_on_weights", f'{text} To have each site apply the rule "{AGREEMENT}", {fix}.')


def find_agreement_obstacle(plan: Plan) -> str:
    """Return why the rule "agreement" cannot run under a plan, as the rest of a sentence about it, or ""."""
    if plan.coordinator != "synchronous" and not plan.is_tuned:
        return 'needs coordinator = "synchronous", or privacy.tune = "auto"'
    if plan.gossip is not None and plan.aggregator.reject_norm:
        return "does not take aggregator.reject_norm in a gossip run"
    if plan.protection not in ("none", "committee"):
        return 'needs protection = "auto" or "none"'
    if plan.aggregator.pre or plan.aggregator.clip_norm:
        return "does not take aggregator.pre or aggregator.clip_norm"
    return ""


def distrusts_metrics(plan: Plan) -> bool:
    """Return whether the metrics must neither select the best model nor end the run.

    One site can set a masked sum to any value, and so keep the untrained model. Other rules follow such sums, as their
    stored runs expect.
    """
    return plan.aggregator.name == AGREEMENT and plan.evaluation.is_pooled


def _check_options(plan: Plan) -> Iterator[Conflict]:
    if keys := [f"aggregator.{key}" for key in RULE_OPTIONS if getattr(plan.aggregator, key)]:
        text = f'aggregator "robust" does not take the options of a particular rule: {", ".join(keys)}'
        yield Conflict("robust/options", text, "remove them, or name the rule")
    if plan.aggregator.f == 0:
        yield Conflict("robust/f", 'aggregator "robust" with f = 0 tolerates no Byzantine site', "remove aggregator.f")
    if plan.aggregator.weighting == "examples":
        text = 'aggregator "robust" cannot weight by examples, because a Byzantine site can report any count'
        yield Conflict("robust/weighting", text, "remove aggregator.weighting")


def _check_plan(plan: Plan, f: int, num_sites: int) -> Iterator[Conflict]:
    """Yield the first reason why no rule can be robust. The usual validation then checks the selected rule."""
    use_dp_sgd = 'use the mean, or DP-SGD at each site (privacy.unit = "example")'
    needed = 2 * f + 1
    checks = {
        "central-dp": (plan.site_privacy is not None, "central DP calibrates its noise to the mean", use_dp_sgd),
        "shared-noise": (
            plan.shares_noise,
            "shared noise protects only the sum of the sites' gradients",
            'use the mean, or set privacy.noise = "local"',
        ),
        "distributed-dp": (
            plan.secure.noise != "none",
            "distributed DP (secure.noise) protects only the sum of the updates",
            use_dp_sgd,
        ),
        "gossip": (
            plan.gossip is not None and plan.gossip.topology != "leader",
            "in a gossip run no party aggregates all updates",
            'remove [aggregator], and set gossip.mixing = "clipped" to tolerate Byzantine sites',
        ),
        "protection": (Access.COMPARISON not in plan.mode.provides, plan.mode.nature, 'set protection = "auto"'),
        "too-few-sites": (
            0 < num_sites < needed and plan.cohort.minimum < needed,
            f"outvoting {f} of the sites takes {needed}, and the plan has {num_sites}",
            f"{'lower aggregator.f' if f > 1 else 'use the mean'}, or set cohort.minimum = {needed} to wait for more",
        ),
    }
    for name, (applies, cause, hint) in checks.items():
        if applies:
            yield Conflict(f"robust/{name}", f'aggregator "robust" has no rule for this plan: {cause}', hint)
            return
