"""The plans whose first round measures the columns of a ``Standardize`` layer, or the model's inputs and targets."""

from __future__ import annotations

from collections.abc import Iterator

from ..algorithms.registry import count_trainings
from ..algorithms.scaling.measuring_round import MAX_COLUMNS
from ..core.conflict import Conflict
from ..models.layout import Layout
from ..plan import Plan

_OTHER_SCALE = "start from a model that has its scale, from an earlier study or from the layer's fit method"


def add_measured_columns(plan: Plan, layout: Layout) -> Plan:
    """Have a plan measure the columns exactly if it trains a model that lacks their scale."""
    count = layout.num_columns if layout.needs_scale and plan.trains else 0
    if count == plan.training.measured_columns:
        return plan
    return plan.model_copy(update={"training": plan.training.model_copy(update={"measured_columns": count})})


def add_measured_scales(plan: Plan) -> Plan:
    """Let a newly submitted plan measure its inputs and targets, if the server can fold their scales into the model.

    A gossip server has no model, and a compressed download would lose the small weights of large columns.
    """
    privacy = plan.example_privacy
    if privacy is None or not (privacy.tunes("clip_norm") and privacy.tunes("learning_rate")):
        return plan
    if plan.gossip or plan.download_compression or any(_list_conflicts(plan, 1)):
        return plan
    return plan.model_copy(update={"privacy": privacy.with_tuned("scales")})


def list_scaling_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Refuse the settings under which the histograms cannot reach the server, or ε would not cover them."""
    return _list_conflicts(plan, plan.training.measured_columns)


def _list_conflicts(plan: Plan, count: int) -> Iterator[Conflict]:
    if not count:
        return
    privacy = plan.example_privacy
    has_joint_noise = plan.noises_sum or plan.site_privacy is not None
    checks = {
        "rounds": (plan.rounds == 1, "in the only round", "set rounds to 2 or more"),
        "columns": (count > MAX_COLUMNS, f"if there are more than {MAX_COLUMNS}", "use fewer columns"),
        "epsilon": (
            privacy is not None and privacy.target_epsilon is None,
            "without a target ε to take their share from",
            "replace privacy.noise_multiplier with privacy.target_epsilon",
        ),
        "algorithm": (
            privacy is not None and count_trainings(plan.algorithm) > 1,
            "under DP-SGD with an algorithm that trains twice",
            "remove [algorithm]",
        ),
        "noise": (has_joint_noise, "with shared, distributed or central noise", "use DP-SGD with local noise"),
        "protection": (
            plan.mode.hides_model,
            f'under protection = "{plan.protection}"',
            'set protection = "auto"',
        ),
        "split": (plan.split is not None, "in split learning", "remove [split]"),
        "cyclic": (
            plan.gossip is not None and plan.gossip.topology == "cyclic",
            "while only one of them has the model",
            'set gossip.topology = "full"',
        ),
        "late": (plan.cohort.late == "keep", "in a late update", "remove cohort.late"),
    }
    for rule, (unsupported, circumstance, fix) in checks.items():
        if unsupported:
            text = f"the sites cannot measure the columns of the Standardize layer {circumstance}"
            yield Conflict(f"scaling/{rule}", text, f"{fix}, or {_OTHER_SCALE}")
