"""The private evaluation that a site uses under DP-SGD or a budget, if the plan has no settings for it.

Its noise follows from the plan and the budget, and its metrics from the task's code. Neither depends on a record.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

from ...core.metric_direction import GLOBAL_PREFIX, infer_goal
from ...metrics.layout import R2, CountLayout
from ...plan import Evaluation, EvaluationPrivacy, Plan
from ...privacy.evaluation import compute_share, count_releases, select_layout
from ...privacy.events import Gaussian
from ...privacy.mechanisms.range_estimation import HEADROOM, estimate_ranges

MAX_LOSS = 5.0  # the starting bound of a loss; the cross-entropy of a prediction of 0.7%
MAX_BINARY_LOSS = 3.0  # the same for two classes; 5%
MAX_F1_CLASSES = 10  # with more, the noise of each class's counts outweighs them
MAX_COUNTED_NOISE = 5.0  # noise multiplier above which counts, which double the noise of the means, are not worth it
RANGE_SHARE = 0.15  # of 1 / noise_multiplier², which adds up when Gaussian mechanisms are composed
FINAL_RANGE_SHARE = 0.05  # the same in the last evaluation under ``favour_last``, which has far more to share
INTERIM_RANGE_SHARE = 0.5  # the same in the earlier ones, unless a cross-entropy suits the starting bound


def find_default_obstacle(plan: Plan) -> str:
    """Return why default private metrics cannot serve a plan, with the fix, or ""."""
    if plan.split is not None:
        return "split learning sends the activations of held-out examples without noise; set evaluation.every = 0"
    return ""


def add_default_privacy(evaluation: Evaluation, every: int, epsilon: float, delta: float) -> Evaluation:
    """Return the settings with the metrics that the plan names, and with the ε of all of the run's evaluations."""
    names = sorted({"loss", evaluation.metric, *evaluation.metrics})
    privacy = EvaluationPrivacy(bounds=dict.fromkeys(names, (0.0, MAX_LOSS)), target_epsilon=epsilon, delta=delta)
    return evaluation.model_copy(update={"every": every, "metrics": (), "privacy": privacy})


def list_default_metrics(
    evaluation: Evaluation,
    declared: CountLayout | None,
    reported: Collection[str] | None,
    event: Gaussian,
    *,
    has_global: bool,
    is_final: bool = False,
    round: int = 1,
    rounds: int = 1,
) -> list[str]:
    """Return the metrics to release. They are few, because each one adds to the noise of all.

    Args:
        evaluation: The result of ``add_default_privacy``.
        declared: The layout of the task's pooled metrics.
        reported: The names of all the task's metrics, if they are known without running it.
        event: The cost of one evaluation.
        has_global: Whether a personalised run also evaluates the global model.
        is_final: Whether this is the last evaluation under ``favour_last``, which adds all useful counts.
        round: The evaluated round, of a run of ``rounds`` rounds.
    """
    assert evaluation.privacy is not None  # noqa: S101  (see above)
    names = set(evaluation.privacy.bounds) - {R2}  # the last evaluation gives it anyway
    if is_final and declared is not None:
        names.update(_list_final(declared))
    if evaluation.is_pooled:  # all sites of a masked sum have the same means
        return sorted(names)
    if reported is None or "accuracy" in reported:
        names.add("accuracy")
    if declared is not None and not is_final and _has_counted_curve(evaluation, event, round, rounds):
        names.update(_list_counted(declared))
    if has_global:
        names.update([GLOBAL_PREFIX + name.removeprefix(GLOBAL_PREFIX) for name in names])
    return sorted(names)


def choose_bounds(
    evaluation: Evaluation,
    names: Collection[str],
    declared: CountLayout | None,
    units: Sequence[Sequence[Mapping[str, float]]],
    event: Gaussian,
    non_means: Collection[str] = (),
    range_share: float = RANGE_SHARE,
    *,
    is_own: bool = False,
    is_interim: bool = False,
) -> EvaluationPrivacy:
    """Return the bounds and the noise of one evaluation. Together with the release, choosing them costs ``event``.

    A loss, or a metric that the task does not declare, may have any scale. Its range is therefore estimated first.
    ``is_own`` says that ``declared`` was only observed, so the means are the task's own and keep their bounds.
    """
    assert evaluation.privacy is not None  # noqa: S101  (the result of add_default_privacy)
    named = dict.fromkeys(names, (0.0, 1.0))
    wanted = evaluation.model_copy(update={"privacy": evaluation.privacy.model_copy(update={"bounds": named})})
    layout = declared and select_layout(declared, wanted)
    counted = layout.metrics if layout else []
    bounds = {name: one for name, one in named.items() if name in counted or name not in non_means}
    built_in = None if is_own else declared
    scaled = [name for name in bounds if name not in counted and not _is_fraction(name, evaluation, built_in)]
    highs = {name: _guess_high(name, built_in) for name in scaled}
    is_regression = declared is not None and declared.kind == "regression"
    headroom = 1.0 if is_interim and is_regression else HEADROOM  # there, noise outweighs the bias of clipping
    bounds |= estimate_ranges(units, highs, event.noise_multiplier / math.sqrt(range_share), headroom)
    multiplier = event.noise_multiplier / math.sqrt(1 - range_share)
    return evaluation.privacy.model_copy(
        update={"bounds": bounds, "noise_multiplier": multiplier, "target_epsilon": None}
    )


def _has_counted_curve(evaluation: Evaluation, event: Gaussian, round: int, rounds: int) -> bool:
    """Return whether the learning curve has pooled metrics, judged by the noise that equal shares would give."""
    if not evaluation.favour_last:
        return event.noise_multiplier <= MAX_COUNTED_NOISE
    if evaluation.first:
        return False
    share = compute_share(evaluation, round, rounds, is_final=False)
    noise_of_equal_shares = event.noise_multiplier * math.sqrt(share * count_releases(evaluation, rounds))
    return noise_of_equal_shares <= MAX_COUNTED_NOISE


def _list_final(declared: CountLayout) -> list[str]:
    """Return metrics that need all useful counts. The scores of a binary prediction also give its calibration."""
    names = ["dice", "f1", "auc"]
    if declared.kind == "multiclass":
        names.append("ece")
    return [name for name in names if name in declared.metrics]


def _list_counted(declared: CountLayout) -> list[str]:
    """Return the pooled metrics that stay useful under noise. The server derives further ones from their counts."""
    if declared.is_segmentation:
        return ["dice"]
    if declared.kind == "binary":
        return ["auc", "f1"]
    if declared.kind != "regression" and declared.num_classes <= MAX_F1_CLASSES:
        return ["f1"]
    return []


def _is_fraction(name: str, evaluation: Evaluation, declared: CountLayout | None) -> bool:
    """Return whether a metric is taken to lie in [0, 1]. A task's own accuracy, if it decides, may be in percent."""
    if name.removeprefix(GLOBAL_PREFIX) != "accuracy":
        return False
    return declared is not None or name != evaluation.metric


def _guess_high(name: str, declared: CountLayout | None) -> float:
    if infer_goal(name) == "max":
        return 1.0
    if declared is not None and declared.kind == "binary":
        return MAX_BINARY_LOSS
    return MAX_LOSS
