"""The direction of a metric is inferred from its name, and used and stated by simulations."""

import numpy as np
import pytest
from foedus import ArrayTask, simulate
from foedus.core.metric_direction import infer_goal
from foedus.errors import ConfigError
from foedus.plan import Evaluation, Plan
from foedus.planning.notices.evaluation import describe_direction

NAMES = {
    "min": """loss Loss val_loss eval/loss valLoss valloss loss_val rmse RMSE valRMSE test-mae mse sMAPE logloss
        mean_squared_error MeanAbsoluteError top5_error error_rate dice_loss BCELoss CrossEntropy perplexity eval_wer
        binary_crossentropy brier_score negative_log_likelihood bits_per_character hd95 false_negative_rate""",
    "max": """accuracy val_acc Top1Acc acc@5 roc_auc AUROC macro_f1 F1Score mAP50 val_mIoU dice r2_score rougeL
        c-index neg_mean_squared_error test_neg_log_loss log_likelihood explained_variance ndcg@10""",
    None: "score glossary cancer accuracy_drop loss_reduction weight_loss_auc acc_std negative_recall one_minus_auc",
}


@pytest.mark.parametrize("goal", NAMES)
def test_names(goal):
    names = NAMES[goal].split()
    assert {name: infer_goal(name) for name in names} == dict.fromkeys(names, goal)


@pytest.mark.parametrize(
    ("metric", "better", "level"),
    [
        *((name, "lower", "info") for name in NAMES["min"].split()),
        *((name, "higher", "info") for name in NAMES["max"].split()),
        *((name, "lower", "warning") for name in ("map_mae", "rmse_MAP", "error_detection_rate")),
        *((name, "higher", "warning") for name in ("map_bias", "weight_loss_auc", "tpr_at_1_fpr")),
    ],
)
def test_a_direction_from_part_of_a_name_is_a_warning(metric, better, level):
    plan = Plan(name="toy", task="toy", evaluation={"metric": metric})
    (notice,) = describe_direction(plan)
    assert notice.level == level
    assert f"{better} is better" in notice.text


def test_goal_overrides_the_name():
    assert Evaluation(metric="rmse", goal="max").larger_is_better
    assert not Evaluation(metric="accuracy", goal="min").larger_is_better


def simulate_halving(evaluation, **plan):
    task = ArrayTask(
        name="halve",
        initial=lambda seed: {"w": np.ones(1, np.float32)},
        train=lambda arrays, job: ({"w": arrays["w"] / 2}, 10),
        evaluate=lambda arrays: (10, dict.fromkeys(("rmse", "wobble"), float(arrays["w"][0]))),
    )
    return simulate(dict.fromkeys("abc", task), rounds=6, training={"epochs": 1}, evaluation=evaluation, **plan)


@pytest.mark.parametrize(
    "plan", [{}, *({"coordinator": "gossip", "gossip": {"topology": name}} for name in ("ring", "leader"))]
)
def test_simulation_runs_until_the_error_falls_to_the_target(plan):
    history = simulate_halving({"metric": "rmse", "target": 0.1}, **plan)
    assert history.curve("rmse")[-1] == (4, pytest.approx(0.0625))
    (notice,) = [notice for notice in history.notices if notice.code != "metrics_averaged"]
    assert (notice.level, "lower is better" in notice.text) == ("info", True)


def test_simulation_warns_of_a_metric_that_the_task_lacks(caplog):
    simulate_halving({"metric": "RMSE"})
    assert caplog.text.count("mean 'rmse'?") == 1


def test_a_metric_of_unknown_direction_needs_its_goal():
    with pytest.raises(ConfigError, match="'wobble' does not say whether lower or higher"):
        simulate_halving({"metric": "wobble"})
    assert simulate_halving({"metric": "wobble", "goal": "min", "target": 0.1}).curve("wobble")[-1][0] == 4
