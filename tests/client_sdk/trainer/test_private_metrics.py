"""A site's default private evaluation, and the omission of private metrics that would be wrong."""

import json
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from dp_accounting import get_sigma_gaussian
from foedus import ArrayTask, PooledMetrics, TorchTask, simulate
from foedus.client_sdk.trainer.call import NO_CONTROL
from foedus.client_sdk.trainer.evaluation import evaluate_task
from foedus.client_sdk.trainer.private_metrics import add_default_privacy, find_default_obstacle
from foedus.client_sdk.trainer.task_calls import DescribeEvaluation
from foedus.core.notice import Notice
from foedus.errors import ProtocolError
from foedus.plan import Evaluation, EvaluationPrivacy, LocalTraining, Plan
from foedus.privacy.mechanisms import gaussian
from foedus.privacy.mechanisms.range_estimation import count_magnitudes, estimate_ranges
from foedus.protos.bounds import require_evaluation_privacy
from foedus.server.monitoring.notice_sources.private_metrics import adapt_to_default, check_deciding_metric
from foedus.server.rounds.pooling.private import combine_private
from hypothesis import given
from hypothesis import strategies as st
from opt_outs import PLAIN

PLAN = PLAIN | {"name": "toy", "task": "toy", "rounds": 6, "training": {"steps": 1}}


def read_nothing():
    raise AssertionError("a record was read")


TORCH = TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(1, 1),
    loss=lambda model, batch: model(batch).square().mean(),
    train_data=read_nothing,
    test_data=read_nothing,
)


def make_task(examples=None, **options):
    if examples is not None:
        options["evaluate_examples"] = lambda _arrays: examples
    return ArrayTask(
        name="toy", initial=lambda _: {"w": np.zeros(1, np.float32)}, train=lambda arrays, _: (arrays, 1), **options
    )


def evaluate_by_default(examples, epsilon=8.0, rounds=6, **settings):
    task, evaluation = make_task(examples), add_default_privacy(Evaluation(**settings), 1, epsilon, 1e-5)
    return evaluate_task(task, task.initial(0), evaluation, rounds, is_default=True)


def test_the_ranges_and_the_release_together_have_the_noise_that_is_charged(monkeypatch):
    calls, deviation = [], gaussian.deviation
    monkeypatch.setattr(gaussian, "deviation", lambda *given: calls.append(given[:2]) or deviation(*given))
    evaluate_by_default([{"loss": 1.0, "mae": 2.0}] * 50, epsilon=2.0, rounds=30, metric="mae")
    (first, first_norm), (second, second_norm) = calls
    assert (first**-2 + second**-2) ** -0.5 == pytest.approx(get_sigma_gaussian(2, 1e-5) * math.sqrt(30), rel=0.002)
    assert (first_norm, second_norm) == pytest.approx((math.sqrt(2), math.sqrt(4)))


@given(st.lists(st.dictionaries(st.sampled_from("ab"), st.floats()), max_size=5))
def test_a_person_moves_each_histogram_of_magnitudes_by_at_most_one(examples):
    assert np.linalg.norm(count_magnitudes([examples], {"a": 1.0, "b": 5.0})) <= math.sqrt(2) + 1e-12


@pytest.mark.parametrize("scale", [0.5, 40, 3e4, 1e9, -7])
def test_a_squared_error_of_any_scale_is_released(scale):
    losses = scale * np.random.default_rng(0).normal(size=600) ** 2
    found = evaluate_by_default([{"loss": loss} for loss in losses])
    assert found.metrics == pytest.approx({"loss": losses.mean()}, rel=0.3)
    assert not found.omitted


def test_a_range_near_the_threshold_is_random():
    units = [[{"loss": 9.0}]] * 71  # five standard deviations of two bins' noise
    assert len({estimate_ranges(units, {"loss": 5.0}, 10.0)["loss"] for _ in range(30)}) > 1


def test_outliers_do_not_widen_the_bounds():
    found = evaluate_by_default([{"loss": 0.4}] * 1000 + [{"loss": 1e6}] * 20)
    assert json.loads(found.privacy_json)["bounds"]["loss"] == [0, 5]


def test_a_site_without_examples_sends_no_pure_noise(monkeypatch):
    monkeypatch.setattr(gaussian, "fresh_secret", lambda: bytes(32))
    found = evaluate_by_default([])
    assert (found.num_examples, found.metrics, found.omitted) == (0, {}, {"loss": "too-few"})


@pytest.mark.parametrize(("num_clipped", "omitted"), [(400, {}), (600, {"loss": "clipped"})])
def test_a_mean_is_omitted_if_most_values_are_clipped(num_clipped, omitted):
    task = make_task(
        [{"loss": 90.0, "accuracy": 1.0}] * num_clipped + [{"loss": 0, "accuracy": 1.0}] * (1000 - num_clipped)
    )
    evaluation = Evaluation(privacy={"bounds": {"loss": [0, 5], "accuracy": [0, 1]}, "noise_multiplier": 1})
    found = evaluate_task(task, task.initial(0), evaluation, 1)
    assert found.omitted == omitted
    assert found.metrics == pytest.approx({"accuracy": 1} | ({} if omitted else {"loss": 2}), abs=0.03)


def test_a_run_names_the_metrics_that_are_no_means_instead_of_reporting_them():
    values = {"loss": 0.5, "auc": 0.0, "rmse": 0.5, "per_example_f1": 0.5}
    evaluation = {"privacy": {"bounds": dict.fromkeys(values, (0, 1)), "noise_multiplier": 0.01}}
    task = TorchTask(
        name="toy",
        model=TORCH.model,
        loss=lambda model, batch: 0 * model(batch).sum() + 0.5,
        metrics=lambda *_: {name: value for name, value in values.items() if name != "loss"},
        train_data=lambda: torch.zeros(10, 1),
        test_data=lambda: torch.ones(10, 1),
    )
    history = simulate(dict.fromkeys("ab", task), rounds=1, training={"epochs": 1}, evaluation=evaluation)
    assert history.rounds[0].metrics == pytest.approx({"loss": 0.5, "per_example_f1": 0.5}, abs=0.01)
    assert "'auc', 'rmse'" in next(one.text for one in history.notices if one.code == "private_metric_not_a_mean")


@pytest.mark.parametrize(
    ("task", "metric", "has_held_out", "obstacle"),
    [
        (TORCH, "loss", True, ""),
        (TORCH, "accuracy", True, "has no metric 'accuracy'"),
        (replace(TORCH, metrics=read_nothing), "accuracy", True, ""),
        (replace(TORCH, metrics=read_nothing), "auc", True, ""),
        (replace(TORCH, metrics=PooledMetrics("binary")), "auc", True, ""),
        (replace(TORCH, metrics=PooledMetrics("multiclass", 100)), "auc", True, "has no metric 'auc'"),
        (TorchTask(name="toy", model=TORCH.model, loss=TORCH.loss, train_data=read_nothing), "loss", False, ""),
        (make_task(), "loss", False, "no evaluate_examples"),
        (make_task(evaluate=read_nothing), "loss", True, "no evaluate_examples"),
    ],
)
def test_a_task_describes_its_evaluation_without_reading_a_record(task, metric, has_held_out, obstacle):
    found = DescribeEvaluation(LocalTraining(steps=1), Evaluation(metric=metric)).perform(task, NO_CONTROL)
    assert (found.has_held_out, bool(found.obstacle), found.unit) == (has_held_out, bool(obstacle), "example")
    assert obstacle in found.obstacle


def test_a_gossip_run_has_default_private_metrics():
    assert not find_default_obstacle(Plan.model_validate(PLAN))
    assert not find_default_obstacle(Plan.model_validate(PLAN | {"coordinator": "gossip", "gossip": {}}))


@pytest.mark.parametrize(
    ("rule", "epsilon", "warns"), [("mean", 8, False), ("median", 8, False), ("median", 0.9, True)]
)
def test_the_stated_error_matches_the_noise_of_unequal_sites(rule, epsilon, warns):
    plan = Plan.model_validate(PLAN | {"aggregator": {"name": rule}})
    outcomes = []
    for _ in range(60):
        results = {
            str(size): evaluate_by_default([{"loss": 0.5}] * size, epsilon * factor)
            for size, factor in ((100, 1), (130, 0.8), (160, 1), (200, 1.2))
        }
        choices = {site: EvaluationPrivacy.model_validate_json(one.privacy_json) for site, one in results.items()}
        reports = [(site, one.num_examples, one.metrics) for site, one in results.items()]
        outcomes.append(combine_private(plan, 1, choices, reports, {}))
    losses = [one.metrics["loss"] for one in outcomes]
    assert 0.6 < outcomes[0].pooled["standard_errors"]["loss"] / np.std(losses) < 1.6
    assert min(losses) >= 0
    assert ("metric_noisy" in {notice.code for notice in outcomes[0].notices}) == warns


@pytest.mark.parametrize("text", ["{", '{"bounds": {"loss": [0, 1]}, "target_epsilon": 1}', '{"noise_multiplier": 1}'])
def test_the_server_rejects_invalid_settings_of_a_site(text):
    with pytest.raises(ProtocolError, match="private evaluation"):
        require_evaluation_privacy(text)


@pytest.mark.slow
def test_lightning_metrics_are_judged_by_their_behaviour():
    lightning, torchmetrics = pytest.importorskip("lightning"), pytest.importorskip("torchmetrics")
    from foedus import from_lightning

    class Risk(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.hits, self.score = torchmetrics.Accuracy("binary"), torchmetrics.F1Score("binary")

        def training_step(self, batch):
            return self.layer(batch[0]).square().mean()

        def validation_step(self, batch):
            for name in ("hits", "score"):
                getattr(self, name).update(batch[0][:, 0].clamp(0, 1), batch[1])
                self.log(name, getattr(self, name))
            self.log("positives", batch[1].sum().float(), reduce_fx="sum")

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    rows = [(torch.tensor([index / 19]), int(index >= 15)) for index in range(20)]
    task = from_lightning(Risk, (torch.utils.data.DataLoader(rows), torch.utils.data.DataLoader(rows, 20)))
    bounds = dict.fromkeys(("hits", "score", "positives"), (0, 1))
    evaluation = Evaluation(metric="hits", privacy={"bounds": bounds, "noise_multiplier": 0.01})
    found = evaluate_task(task, task.initial(0), evaluation, 1)
    assert found.metrics == pytest.approx({"hits": 0.75}, abs=0.01)
    assert found.omitted.keys() == {"score", "positives"}
    assert task.evaluate(task.initial(0)).metrics["score"] == pytest.approx(2 / 3)


@pytest.mark.parametrize(
    ("error", "target", "level"), [(0.08, None, "info"), (0.08, 0.3, "warning"), (0.3, None, "warning")]
)
def test_noise_is_a_warning_if_it_can_end_the_run_or_hides_the_result(error, target, level):
    plan = Plan.model_validate(PLAN | {"evaluation": {"target": target}})
    (notice,) = check_deciding_metric(plan, {"loss": 0.5}, {"loss": error})
    assert (notice.code, notice.level) == ("metric_noisy", level)


def test_close_scores_are_a_warning_only_for_the_last_model():
    notices = [Notice("auc_unresolved", "close"), Notice("scores_not_finite", "NaN")]
    assert list(adapt_to_default(notices, is_last=False)) == notices[1:]
    assert list(adapt_to_default(notices, is_last=True)) == notices
