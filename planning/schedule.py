"""The rounds and the steps of a plan with automatic DP-SGD settings. See docs/design/private-tuning.md."""

from __future__ import annotations

from collections.abc import Iterator

from ..aggregators.rules.agreement import SHORTEST_RUN
from ..algorithms.tuning.algorithm import choose_units
from ..algorithms.validation import fit_algorithm
from ..core.notice import Notice
from ..models.layout import Layout
from ..models.structure import find_structure
from ..plan import AGREEMENT, AUTO_ROUNDS, TUNED_STEPS, AlgorithmPlan, FedAvg, Plan, spread_evaluations, spread_steps
from ..protos.features import needs_short_rounds
from ..protos.levels import Choices, Parties
from .tuning import allows_unequal_steps

FEWEST_ROUNDS = 6
MAX_UPLOADED_VALUES = 60_000_000  # by one site in a whole run, unless that leaves fewer than the fewest rounds


def add_schedule(plan: Plan, choices: Choices) -> Plan:
    """Give a newly submitted plan a common distance, and a rule whose memory follows the length of the run."""
    privacy = plan.example_privacy
    if privacy is None:
        return plan
    is_plain = plan.server_optimizer == FedAvg()
    if is_plain and allows_unequal_steps(plan):
        plan = plan.model_copy(update={"privacy": privacy.with_tuned("distance")})
    if plan.aggregator.name == AGREEMENT and not plan.aggregator.parameters:
        plan = _set_rule_memory(plan, choices)
    return _add_mixing_rule(plan)


def _add_mixing_rule(plan: Plan) -> Plan:
    """Have clipped gossip on the full graph apply the rule "agreement". Clipping alone does not hold under DP-SGD."""
    if plan.algorithm is None or plan.gossip is None or plan.gossip.mixing != "clipped":
        return plan
    units = choose_units(plan)
    if units is None:
        return plan
    algorithm = AlgorithmPlan.model_validate(plan.algorithm.model_dump() | {"units": units})
    return plan.model_copy(update={"algorithm": algorithm})


def choose_evaluation_shares(plan: Plan, choices: Choices, *, all_connected: bool = True) -> Plan:
    """Set ``evaluation.favour_last`` if sites with a budget can take part and will choose the metrics' noise.

    A run with a target needs all of its evaluations. Unless ``all_connected``, an offline site may know only equal
    shares, and the shares alone must not exclude it.
    """
    evaluation = plan.evaluation
    favour_last = plan.leaves_metric_noise_open and evaluation.target is None and choices.favours_last
    if not all_connected and not plan.is_tuned and not needs_short_rounds(plan):
        favour_last = False
    if favour_last == evaluation.favour_last:
        return plan
    return plan.model_copy(update={"evaluation": evaluation.model_copy(update={"favour_last": favour_last})})


def has_stored_equal_shares(plan: Plan) -> bool:
    """Return whether a tuned plan was resolved before, without ``favour_last``. Such a plan keeps its schedule."""
    return plan.algorithm is not None and plan.algorithm.name == "auto-tune" and not plan.evaluation.favour_last


def use_long_rounds(plan: Plan, choices: Choices) -> Plan:
    """Return a plan that sites without short rounds can run."""
    privacy = plan.example_privacy
    if privacy is None or not privacy.tunes("rounds"):
        return plan
    plan = _set_rounds(plan, FEWEST_ROUNDS, choices)
    if privacy.tunes("evaluation"):
        evaluation = plan.evaluation.model_copy(update={"every": 1, "first": False})
        plan = plan.model_copy(update={"evaluation": evaluation})
    return plan


def warn_of_long_rounds(plan: Plan, parties: Parties) -> Iterator[Notice]:
    """Say what ``use_long_rounds`` costs a plan that leaves its rounds open."""
    if plan.leaves_rounds_open and not plan.shares_noise:
        text = (
            f"The run takes {FEWEST_ROUNDS} long rounds, which are less accurate and less robust than short ones. To "
            f"avoid that, {parties.describe_upgrade()}."
        )
        yield Notice("long_rounds", text)


def fit_schedule_to_model(plan: Plan, layout: Layout, choices: Choices) -> Plan:
    """Settle the number of rounds, which is never more than the plan had before its model was known."""
    privacy = plan.example_privacy
    if privacy is None:
        return plan
    affordable = 1 + MAX_UPLOADED_VALUES // max(1, layout.num_trainable)
    rounds = min(max(affordable, FEWEST_ROUNDS), AUTO_ROUNDS)
    if allows_unequal_steps(plan) and not privacy.tunes("distance"):  # local momentum needs long rounds
        rounds = FEWEST_ROUNDS
    # LoRA without a head needs fewer steps than there would be rounds, and momentum can ruin a pretrained model.
    if find_structure(layout).is_lora_only:
        rounds = FEWEST_ROUNDS
        if privacy.tunes("distance"):
            plan = plan.model_copy(update={"privacy": privacy.without_tuned("distance")})
            plan = _reset_option(plan, "common_distance")
    return _set_rounds(plan, rounds, choices)


def _set_rounds(plan: Plan, rounds: int, choices: Choices) -> Plan:
    """State the rounds of a plan that leaves them open, and derive again what follows from them."""
    privacy = plan.example_privacy
    if privacy is None or not privacy.tunes("rounds"):
        return plan
    plan = plan.model_copy(update={"privacy": privacy.without_tuned("rounds", "evaluation")})
    if plan.shares_noise or rounds == plan.rounds:  # with shared noise, fewer rounds cannot take more steps
        return plan
    has_own_memory = plan.aggregator != _set_rule_memory(plan, choices).aggregator
    changes: dict[str, object] = {"rounds": rounds}
    if privacy.tunes("steps"):
        changes["training"] = plan.training.model_copy(update={"steps": spread_steps(TUNED_STEPS, rounds)})
    if privacy.tunes("evaluation"):
        changes["evaluation"] = plan.evaluation.model_copy(update={"every": spread_evaluations(rounds)})
    plan = _reset_option(plan.model_copy(update=changes), "rounds")
    if has_own_memory:
        return plan
    return _set_rule_memory(plan, choices)


def _set_rule_memory(plan: Plan, choices: Choices) -> Plan:
    parameters = {}
    # In a shorter run both versions are equal. More sites have the first, but only for synchronous runs.
    if plan.rounds >= SHORTEST_RUN or plan.coordinator != "synchronous":
        parameters = {"version": choices.rule_version, "rounds": plan.rounds}
    return plan.model_copy(update={"aggregator": plan.aggregator.model_copy(update={"parameters": parameters})})


def _reset_option(plan: Plan, key: str) -> Plan:
    """Derive an option of the plan's algorithm again."""
    if plan.algorithm is None:
        return plan
    algorithm = AlgorithmPlan.model_validate(plan.algorithm.model_dump(exclude={key}))
    return fit_algorithm(plan.model_copy(update={"algorithm": algorithm}))
