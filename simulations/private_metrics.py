"""The noisy metrics that a simulated site sends under DP-SGD, like a real one, if the plan leaves their noise open."""

from __future__ import annotations

from collections.abc import Mapping

from ..client_sdk.policy.ledger.forecast import choose_metrics_epsilon
from ..client_sdk.policy.ledger.settings import DatasetSettings
from ..client_sdk.rounds.isolation.call import NO_CONTROL
from ..client_sdk.rounds.private_metrics import add_default_privacy
from ..client_sdk.rounds.task_calls import DescribeEvaluation
from ..client_sdk.task import Task
from ..core.notice import Notice
from ..plan import Evaluation, ExamplePrivacy, LocalTraining, Plan
from ..privacy.evaluation import allot_noise


def choose_default_evaluation(
    evaluation: Evaluation, privacy: ExamplePrivacy | None, every: int, round: int, rounds: int, *, is_final: bool
) -> Evaluation | None:
    """Return the private evaluation that replaces an exact one in this round, or None if the plan's own applies."""
    if privacy is None or evaluation.privacy is not None or not every:
        return None
    limits = DatasetSettings()
    default = add_default_privacy(evaluation, every, choose_metrics_epsilon(privacy, limits), limits.delta)
    return allot_noise(default, round, rounds, is_final=is_final)


def can_evaluate_privately(task: Task, training: LocalTraining, evaluation: Evaluation) -> bool:
    """Return whether a site has held-out records, and can release their metrics with noise."""
    support = DescribeEvaluation(training, evaluation, probe=True).perform(task, NO_CONTROL)
    return support.has_held_out and not support.obstacle


def report_missing_metrics(plan: Plan, tasks: Mapping[str, Task]) -> list[Notice]:
    """Return a warning for the first site whose task cannot release the metrics of a private run with noise."""
    if plan.example_privacy is not None and plan.leaves_metric_noise_open:
        for site, task in tasks.items():
            support = DescribeEvaluation(plan.training, plan.evaluation, probe=True).perform(task, NO_CONTROL)
            if support.has_held_out and support.obstacle:
                text = f"Under DP-SGD, {site} sends no metrics: {support.obstacle}."
                return [Notice("no_private_metrics", text)]
    return []
