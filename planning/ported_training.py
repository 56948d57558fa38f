"""The differences between a run and the training code that its task was ported from.

They follow from the code and the plan, and never from a record, so a site can report them in its review.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from ..algorithms.private_training.selection import select_private_training
from ..core.notice import Notice
from ..plan import LocalTraining, Plan


@dataclass(frozen=True, slots=True)
class BestMetric:
    """The metric by which ported code selects its best model.

    Attributes:
        allows_noise: Whether a private evaluation is known to support it.
    """

    name: str
    goal: Literal["min", "max"]
    allows_noise: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PortedTraining:
    """A task's description of the training code that it was ported from.

    Attributes:
        has_own_loop: Whether the code runs its own loop, which the plan's ``[training]`` does not reach.
        not_run: The callbacks, hooks and options that foedus does not run.
        notes: Harmless differences that apply to every plan.
        unfreeze_epoch: The first epoch after 0 in which a callback would change the trainable parameters.
    """

    has_own_loop: bool = False
    not_run: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    best_metric: BestMetric | None = None
    unfreeze_epoch: int | None = None


@dataclass(frozen=True, slots=True)
class TrainingChanges:
    """Clauses that say how a run differs from the task's code. Only ``warnings`` call for a decision."""

    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def describe_ported(task: Any) -> PortedTraining | None:
    """Return the description of a task, or of the one that it wraps. A task that was not ported has none."""
    while task is not None:
        for source in (task, getattr(task, "recipe", None)):
            if hasattr(source, "describe_ported"):
                return source.describe_ported()  # type: ignore[no-any-return, union-attr]
        if getattr(task, "task", None) is task:
            break
        task = getattr(task, "task", None)
    return None


def adopt_best_metric(plan: Plan, ported: PortedTraining | None) -> Plan:
    """Return the plan with the code's choice of the best model, unless it has its own or could not measure that one."""
    if ported is None or ported.best_metric is None:
        return plan
    evaluation, best = plan.evaluation, ported.best_metric
    if not plan.trains or not evaluation.every:
        return plan
    if evaluation.model_fields_set & {"metric", "goal", "target"}:
        return plan
    if evaluation.privacy is not None and best.name not in evaluation.privacy.bounds:
        return plan
    # A site with a budget adds noise to its metrics, and takes part only in plans with noise.
    may_be_noisy = evaluation.privacy is not None or plan.example_privacy is not None or plan.secure.noise != "none"
    if may_be_noisy and not best.allows_noise:
        return plan
    chosen = evaluation.model_copy(update={"metric": best.name, "goal": best.goal})
    return plan.model_copy(update={"evaluation": chosen})


def list_changes(plan: Plan, ported: PortedTraining | None) -> TrainingChanges:
    """Return how a plan's training differs from the code's."""
    if ported is None or not plan.trains:
        return TrainingChanges()
    if ported.has_own_loop:
        return TrainingChanges(tuple(_list_ignored_keys(plan.training)), ported.notes)
    warnings, notes = [], [*_list_replaced(plan), *ported.notes]
    if ported.not_run:
        warnings.append(f"foedus does not run {', '.join(ported.not_run)}")
    if ported.unfreeze_epoch is not None and _may_reach(plan, ported.unfreeze_epoch):
        warnings.append(
            f"the fine-tuning callback would change the trainable parameters in epoch {ported.unfreeze_epoch}, but a "
            "run keeps those of epoch 0 (to train more of them, unfreeze them in epoch 0)"
        )
    best, evaluation = ported.best_metric, plan.evaluation
    if best is None or not evaluation.every:
        return TrainingChanges(tuple(warnings), tuple(notes))
    if (best.name, best.goal == "max") != (evaluation.metric, evaluation.larger_is_better):
        text = f"the plan's {evaluation.metric!r} selects the best model, not the code's {best.goal} of {best.name!r}"
        if evaluation.metric == "loss":  # the default, so perhaps nobody has chosen it
            warnings.append(f'{text} (to change that, set evaluation.metric = "{best.name}" and goal = "{best.goal}")')
        else:
            notes.append(text)
    return TrainingChanges(tuple(warnings), tuple(notes))


def build_notices(changes: TrainingChanges) -> list[Notice]:
    """Return at most one warning and one statement."""
    notices = []
    if changes.warnings:
        text = f"The run may not train as the task's code would: {'; '.join(changes.warnings)}."
        notices.append(Notice("training_changed", text))
    if changes.notes:
        text = f"Compared with the task's own training loop, {'; '.join(changes.notes)}."
        notices.append(Notice("training_settings", text, "info"))
    return notices


def _list_ignored_keys(training: LocalTraining) -> list[str]:
    """Return a warning about the plan's keys that a Flower client ignores, if there are any."""
    neutral = LocalTraining(epochs=1)
    ignored = [
        f"training.{key}"
        for key, value in training
        if key not in ("parameters", "proximal_mu", "stated_defaults", "measured_columns")
        if value not in (getattr(neutral, key), None)
        if (key, value) != ("steps", 1)
    ]
    if not ignored:
        return []
    return [
        f"the Flower client has its own training loop and ignores the plan's {', '.join(ignored)} "
        "(set the client's own keys in [training.parameters])"
    ]


def _list_replaced(plan: Plan) -> list[str]:
    """Return the settings that differ from the code's although the plan does not name them."""
    privacy, training, notes = plan.example_privacy, plan.training, ["the plan sets the length of training"]
    if privacy is not None:
        notes.append("DP-SGD replaces the batch size, the sampling and the gradient clipping")
    if select_private_training(plan).replaces_optimizer:
        notes.append('tune = "auto" replaces the optimizer and its schedule')
    elif plan.rounds > 1 and not training.keep_optimizer_state:
        notes.append("the optimizer's state is reset in each round (see training.keep_optimizer_state)")
    return notes


def _may_reach(plan: Plan, epoch: int) -> bool:
    """Return whether a site may begin an epoch. The epochs in a number of steps depend on its size."""
    return not plan.training.epochs or plan.training.epochs * plan.rounds > epoch
