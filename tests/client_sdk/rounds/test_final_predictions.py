"""The last private evaluation of regressions, and of tasks without PooledMetrics."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from dp_accounting import get_sigma_gaussian
from foedus import ArrayTask, PooledMetrics, TorchTask, simulate, sklearn_task
from foedus.client_sdk.trainer.evaluation import evaluate_task
from foedus.client_sdk.trainer.private_metrics import add_default_privacy
from foedus.errors import ProtocolError
from foedus.metrics.layout import Counts
from foedus.metrics.regression import MAGNITUDES_B, PREFIX, RegressionSums, assess_r2, estimate_regression_errors
from foedus.plan import Evaluation, EvaluationPrivacy, Plan
from foedus.privacy.evaluation_regression import release_regression
from foedus.privacy.mechanisms import gaussian
from foedus.server.rounds.pooling.private import combine_private
from opt_outs import PLAIN
from sklearn import metrics as reference
from sklearn.linear_model import SGDRegressor
from torch.nn import functional as F  # noqa: N812

REGRESSION = PooledMetrics("regression")
PLAN = Plan.model_validate(PLAIN | {"name": "toy", "task": "toy", "rounds": 1, "training": {"steps": 1}})
PLANNED = {"metric": "mae", "privacy": {"bounds": {"mae": [0, 4], "clipped_r2": [-1, 1]}, "noise_multiplier": 0.6}}
SIGNAL, NOISE = np.random.default_rng(0).normal(size=(2, 300))


@pytest.fixture(autouse=True)
def seed_noise(monkeypatch):
    generator = np.random.default_rng(0)
    monkeypatch.setattr(gaussian, "fresh_secret", lambda: generator.bytes(32))


def array_task(outputs, targets):
    return ArrayTask(
        name="toy",
        initial=lambda _: {"w": np.zeros(1, np.float32)},
        train=lambda arrays, _: (arrays, 1),
        evaluate=lambda _: (len(targets), REGRESSION.compute(outputs, targets)),
        evaluate_examples=lambda _: [one | {"loss": one["mse"]} for one in map(REGRESSION.compute, outputs, targets)],
        pooled_metrics=REGRESSION,
    )


def torch_task(loss, targets, **options):
    examples = list(zip(torch.tensor(SIGNAL).float(), torch.tensor(targets).float(), strict=True))
    return TorchTask(
        name="toy",
        model=lambda: torch.nn.Linear(1, 1),
        loss=lambda model, batch: loss(batch[0] + 0.01 * model(batch[0][:, None])[:, 0], batch[1]),
        train_data=lambda: examples,
        test_data=lambda: examples,
        **options,
    )


def measure(task, is_final=True, **settings):
    evaluation = add_default_privacy(Evaluation(favour_last=True, **settings), 1, 8.0, 1e-5)
    return evaluate_task(task, task.initial(0), evaluation, 1, is_default=True, is_final=is_final)


def pool(found):
    choices = {"a": EvaluationPrivacy.model_validate_json(found.privacy_json)}
    outcome = combine_private(PLAN, 1, choices, [("a", found.num_examples, found.metrics)], {"a": found.counts})
    return outcome.pooled["performance"]


def covers(interval, value):
    return value / 2 < interval["low"] < value < interval["high"] < 1.5 * value


@pytest.mark.parametrize(("offset", "scale"), [(120, 10), (0, 1e-3), (-1e5, 1e3)])
def test_a_regression_of_any_scale_matches_scikit_learn(offset, scale):
    outputs, targets = offset + scale * SIGNAL, offset + scale * (SIGNAL + NOISE)
    found = pool(measure(array_task(outputs, targets)))
    assert covers(found["metrics"]["clipped_mae"], reference.mean_absolute_error(targets, outputs))
    assert covers(found["metrics"]["clipped_rmse"], reference.root_mean_squared_error(targets, outputs))
    assert covers(found["skill"], reference.r2_score(targets, outputs))


@pytest.mark.parametrize("centre", [0, 100, 120])
def test_a_poor_centre_does_not_let_the_mean_pass(monkeypatch, centre):
    monkeypatch.setattr("foedus.privacy.evaluation_regression.find_median", lambda *_: centre)
    assert pool(measure(array_task(np.full(300, 120), 120 + 15 * NOISE)))["skill"]["low"] < 0


def test_all_releases_of_a_regression_together_have_the_charged_noise(monkeypatch):
    multipliers, deviation = [], gaussian.deviation
    monkeypatch.setattr(gaussian, "deviation", lambda *given: multipliers.append(given[0]) or deviation(*given))
    measure(array_task(SIGNAL, NOISE))
    assert sum(one**-2 for one in multipliers) ** -0.5 == pytest.approx(get_sigma_gaussian(8, 1e-5), rel=0.002)
    multipliers.clear()
    task = array_task(SIGNAL, NOISE)
    evaluate_task(task, task.initial(0), Evaluation(**PLANNED), 1)
    assert sum(one**-2 for one in multipliers) ** -0.5 == pytest.approx(0.6)


@pytest.mark.parametrize("value", [0.0, 5.0, -1e30, math.inf, math.nan])
def test_a_person_moves_each_sum_by_at_most_one(monkeypatch, value):
    norms, to_grid = [], gaussian.to_grid
    monkeypatch.setattr(gaussian, "to_grid", lambda sums, std: norms.append(np.linalg.norm(sums)) or to_grid(sums, std))
    release_regression([[REGRESSION.compute([value, 1, 2], [3, value, 2])] * 4], 1, 1e-3)
    assert len(norms) == 23
    assert np.max(norms) <= 1 + 1e-9


def estimate_mae(counts, count, noise=0.0):
    """Return the MAE from the number of errors of each size, whose noise has a standard deviation of 10."""
    errors = np.array([counts.get(size, 0) for size in MAGNITUDES_B]) + noise
    return estimate_regression_errors([RegressionSums(5.0, errors, np.zeros(5))], count)["clipped_mae"]["value"]


def test_a_peak_of_the_noise_is_not_taken_for_huge_errors():
    noises = np.random.default_rng(0).normal(0, 10, (5000, len(MAGNITUDES_B)))
    estimates = [estimate_mae({1: 500, 2: 1000, 4: 500}, 2000, noise) for noise in noises]
    assert np.median(estimates) == pytest.approx(2.25, abs=0.01)
    assert max(estimates) < 2 * 2.25


@pytest.mark.parametrize(("size", "count"), [(4, 75), (8, 75), (4096, 90)])
def test_a_visible_minority_of_large_errors_counts(size, count):
    assert estimate_mae({1: 1000 - count, size: count}, 1000) == pytest.approx(1 + (size - 1) * count / 1000)


def test_interim_evaluations_and_exact_masked_means_send_no_statistics():
    task = array_task(SIGNAL, NOISE)
    assert not measure(task, is_final=False).counts
    assert not evaluate_task(task, task.initial(0), Evaluation(protection="masks"), 1).counts


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"evaluation": {"protection": "masks", "metric": "mae", "metrics": ["clipped_r2"]}},
        {"evaluation": PLANNED},
        {"evaluation": PLANNED | {"protection": "masks"}},
    ],
)
@pytest.mark.parametrize("slope", [0, 1])
def test_every_regression_is_compared_with_each_sites_mean(keys, slope):
    sites = {f"s{mean}": array_task(mean + slope * SIGNAL, mean + SIGNAL + NOISE / 2) for mean in (0, 5, 90)}
    history = simulate(sites, rounds=1, training={"steps": 1}, **keys)
    skill = history.rounds[-1].pooled["performance"]["skill"]
    assert skill["value"] == pytest.approx(reference.r2_score(SIGNAL + NOISE / 2, slope * SIGNAL), abs=0.08)
    assert history.verdict.beats_constant is (bool(slope) or None)
    assert history.verdict.result.startswith("Within sites") == (not slope)


def test_poor_centres_do_not_let_the_mean_pass_in_a_masked_sum(monkeypatch):
    parts = []
    for centre in (60, 180):
        monkeypatch.setattr("foedus.privacy.evaluation_regression.find_median", lambda *_, centre=centre: centre)
        found = measure(array_task(np.full(300, 120), 120 + 15 * NOISE), protection="masks")
        parts.append(Counts.from_text(found.counts))
    total = Counts(parts[0].layout, parts[0].values_K + parts[1].values_K)
    assert assess_r2([RegressionSums.from_counts(total)]).estimate.low < 0


@pytest.mark.parametrize("text", ["", "1 2", "x " * 78, "nan " * 78, "1e99 " * 78])
def test_malformed_statistics_are_rejected(text):
    with pytest.raises(ProtocolError):
        RegressionSums.from_text(PREFIX + text)


def test_a_loss_may_take_the_targets_first():
    task = torch_task(lambda outputs, targets: F.mse_loss(targets, outputs), SIGNAL + NOISE)
    assert covers(pool(measure(task))["skill"], reference.r2_score(SIGNAL + NOISE, SIGNAL))


def test_a_scikit_learn_regressor_reports_its_error():
    table = SIGNAL[:, None], NOISE
    task = sklearn_task(
        name="toy", estimator=SGDRegressor(), data=lambda: table, test_data=lambda: table, num_features=1
    )
    assert covers(pool(measure(task))["metrics"]["clipped_mae"], np.abs(NOISE).mean())


def test_the_loss_gives_an_auc_and_own_metrics_keep_their_values():
    own, labels = {"accuracy": 80.0, "recall": 0.1}, SIGNAL + NOISE > 0
    task = torch_task(F.binary_cross_entropy_with_logits, labels, metrics=lambda *_: own, mean_metrics=list(own))
    found = measure(task, metric="accuracy")
    assert covers(pool(found)["metrics"]["auc"], reference.roc_auc_score(labels, SIGNAL))
    assert found.metrics["accuracy"] == pytest.approx(80, abs=10)
    assert measure(task, metric="recall").metrics["recall"] == pytest.approx(0.1, abs=0.02)


def test_a_malformed_first_record_does_not_change_what_is_released():
    task = torch_task(F.binary_cross_entropy_with_logits, SIGNAL > 0)
    examples = [(torch.zeros(5), torch.tensor(1.0)), *task.test_data()]
    assert measure(replace(task, test_data=lambda: examples)).metrics.keys() == measure(task).metrics.keys()


def test_the_curve_of_a_regression_has_a_narrower_range_than_its_last_point():
    task = array_task(SIGNAL, SIGNAL + 8)
    choices = [EvaluationPrivacy.model_validate_json(measure(task, final).privacy_json) for final in (False, True)]
    assert [one.bounds["loss"] for one in choices] == [(0, 80), (0, 160)]


@pytest.mark.parametrize("metrics", [None, lambda _, batches: {"score": torch.cat([x for x, _ in batches]).mean()}])
def test_a_classifier_without_an_accuracy_gets_one_from_the_start(metrics):
    labels = SIGNAL + NOISE > 0
    found = measure(torch_task(F.binary_cross_entropy_with_logits, labels, metrics=metrics), is_final=False)
    assert found.metrics["accuracy"] == pytest.approx(reference.accuracy_score(labels, SIGNAL > 0), abs=0.02)
    assert not found.counts
