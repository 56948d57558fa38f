"""Pooled metrics against scikit-learn on all sites' examples, with plain, masked and noisy counts."""

import foedus
import numpy as np
import pytest
import torch
from foedus import ArrayTask, PooledMetrics, TorchTask, sklearn_task
from foedus.errors import ConfigError
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from plain_runs import plain_plan
from scipy.special import expit, softmax
from sklearn import metrics as reference
from sklearn.calibration import calibration_curve
from sklearn.linear_model import SGDClassifier
from torch.utils.data import TensorDataset

MASKS = {"protection": "masks", "metrics": ["auc", "ece", "f1"]}


def make_task(pooled, scores, labels):
    """Return a task whose model always gives these scores."""
    return ArrayTask(
        name="fixed",
        initial=lambda _: {"w": np.zeros(1)},
        train=lambda arrays, _: (arrays, 1),
        evaluate=lambda _: (len(labels), pooled.compute(scores, labels) if len(labels) else {}),
        evaluate_examples=lambda _: (pooled.compute(scores[i : i + 1], labels[i : i + 1]) for i in range(len(labels))),
        pooled_metrics=pooled,
    )


def make_plan(evaluation=None, **settings):
    values = {"name": "fixed", "task": "fixed", "model": "", "rounds": 1, "training": {"steps": 1}}
    return plain_plan(**values | {"evaluation": {"metric": "accuracy"} | (evaluation or {})} | settings)


def simulate(tasks, plan, fleet=None):
    return foedus.simulate({f"site-{index}": task for index, task in enumerate(tasks)}, plan, fleet=fleet)


def run(pooled, scores, labels, evaluation=None, *, fleet=None, **settings):
    """Simulate five unequal sites: one without examples, and one with the first class only."""
    order = np.argsort(labels.reshape(len(labels), -1)[:, 0] + np.random.default_rng(0).normal(0, 0.1, len(labels)))
    parts = np.split(order, [0, len(order) // 10, len(order) // 3, 2 * len(order) // 3])
    tasks = [make_task(pooled, scores[part], labels[part]) for part in parts]
    return simulate(tasks, make_plan(evaluation, **settings), fleet=fleet)


def draw_binary(size, prevalence=0.4):
    rng = np.random.default_rng(size)
    labels = (rng.random(size) < prevalence).astype(int)
    return rng.normal(size=size) + 1.3 * (labels - 0.5), labels


def draw_classes(size, num_classes):
    rng = np.random.default_rng(size)
    labels = rng.permutation(np.arange(size) % num_classes)
    return rng.normal(size=(size, num_classes)) + 2 * np.eye(num_classes)[labels], labels


def find_warnings(history):
    return {notice.code for notice in history.notices if notice.level == "warning"}


def compute_rates(labels, predicted, average):
    rates = reference.precision_recall_fscore_support(labels, predicted, average=average, zero_division=0)
    return dict(zip(("precision", "recall", "f1"), rates, strict=False))


@pytest.mark.parametrize(("evaluation", "fleet"), [({}, None), (MASKS, None), ({}, INSTANT_FLEET)])
def test_binary_metrics_equal_those_of_the_pooled_examples(evaluation, fleet):
    scores, labels = draw_binary(600)
    history = run(PooledMetrics("binary"), scores, labels, evaluation, fleet=fleet)
    (round,) = history.rounds
    observed, predicted = calibration_curve(labels, expit(scores), n_bins=10)
    sizes = [one["count"] for one in round.pooled["calibration"]]
    assert dict(round.metrics) == pytest.approx(
        compute_rates(labels, scores > 0, "binary")
        | {
            "accuracy": reference.accuracy_score(labels, scores > 0),
            "specificity": reference.recall_score(labels, scores > 0, pos_label=0),
            "auc": pytest.approx(reference.roc_auc_score(labels, scores), abs=1e-3),
            "ece": np.average(abs(observed - predicted), weights=sizes),
        },
        abs=1e-6,
    )
    assert [one["observed"] for one in round.pooled["calibration"]] == pytest.approx(observed)
    assert round.pooled["confusion_matrix"] == reference.confusion_matrix(labels, scores > 0).tolist()
    assert (round.site_averages, find_warnings(history)) == ((), set())


SHAPES = {
    "saturated": lambda z: 300 * z,
    "clustered": lambda z: -4.6 + 1e-4 * z,
    "near zero": lambda z: 1e-6 * z,
    "clustered by site": lambda z: np.arange(len(z)) % 7 - 3 + 1e-4 * z,
    "partly clustered": lambda z: np.where(np.arange(len(z)) % 2, 2 * z, 1 + 1e-4 * z),
    "tied": np.round,
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("size", "prevalence"), [(60, 0.3), (3000, 0.005), (20_000, 0.4)])
def test_auc_is_within_0_002_for_any_distribution_of_scores(shape, size, prevalence):
    scores, labels = draw_binary(size, prevalence)
    scores = SHAPES[shape](scores).astype(np.float32)
    metrics = run(PooledMetrics("binary"), scores, labels).rounds[0].metrics
    assert metrics["auc"] == pytest.approx(reference.roc_auc_score(labels, scores), abs=0.002)


@pytest.mark.parametrize(("num_classes", "scale"), [(3, 1), (10, 1e-3), (40, 1)])
def test_multiclass_metrics_are_macro_averages(num_classes, scale):
    logits, labels = draw_classes(1200, num_classes)
    logits *= scale
    (round,) = run(PooledMetrics("multiclass", num_classes), logits, labels, MASKS).rounds
    expected = compute_rates(labels, logits.argmax(1), "macro")
    tn, fp = reference.multilabel_confusion_matrix(labels, logits.argmax(1))[:, 0].T
    expected |= {"accuracy": np.mean(logits.argmax(1) == labels), "specificity": np.mean(tn / (tn + fp))}
    assert {name: round.metrics[name] for name in expected} == pytest.approx(expected)
    auc = reference.roc_auc_score(labels, softmax(logits, axis=1), multi_class="ovr")
    assert round.metrics["auc"] == pytest.approx(auc, abs=0.002)
    assert round.pooled["per_class"]["f1"] == pytest.approx(reference.f1_score(labels, logits.argmax(1), average=None))
    assert len(round.metrics) == 7


def test_multilabel_metrics_ignore_unknown_labels():
    rng = np.random.default_rng(0)
    labels = (rng.random((500, 4)) < [0.5, 0.3, 0.1, 0.03]).astype(float)
    logits = rng.normal(size=labels.shape) + 2 * labels - 1
    metrics = run(PooledMetrics("multilabel", 4), logits, labels).rounds[0].metrics
    expected = compute_rates(labels, logits > 0, "macro") | {"accuracy": reference.accuracy_score(labels, logits > 0)}
    assert {name: metrics[name] for name in expected} == pytest.approx(expected)
    assert metrics["auc"] == pytest.approx(reference.roc_auc_score(labels, logits), abs=0.002)
    labels[:200, 1] = np.nan
    (round,) = run(PooledMetrics("multilabel", 4), logits, labels).rounds
    known = reference.roc_auc_score(labels[200:, 1], logits[200:, 1])
    assert round.pooled["per_class"]["auc"][1] == pytest.approx(known, abs=0.002)


def test_segmentation_averages_the_foreground_over_the_scans():
    rng = np.random.default_rng(0)
    masks = rng.choice(3, (30, 8, 8), p=[0.6, 0.25, 0.15])
    logits = rng.normal(size=(30, 3, 8, 8)) + 2 * np.moveaxis(np.eye(3)[masks], -1, 1)

    def average(score, truths, guesses, **options):
        return np.mean(
            [score(*pair, **options) for pair in zip(truths.reshape(30, -1), guesses.reshape(30, -1), strict=True)]
        )

    metrics = run(PooledMetrics("segmentation", 3), logits, masks, {"metric": "dice"}).rounds[0].metrics
    for name, own in {"dice": "f1", "iou": "jaccard", "precision": "precision", "recall": "recall"}.items():
        wanted = average(getattr(reference, f"{own}_score"), masks, logits.argmax(1), labels=[1, 2], average="macro")
        assert metrics[name] == pytest.approx(wanted)
    for pooled in (PooledMetrics("segmentation", 2), PooledMetrics("multilabel-segmentation", 1)):
        metrics = run(pooled, logits[:, 1:2], masks == 1, {"metric": "dice"}).rounds[0].metrics
        assert metrics["dice"] == pytest.approx(average(reference.f1_score, masks == 1, logits[:, 1] > 0))


def test_nan_scores_count_as_wrong_predictions():
    scores, labels = draw_binary(300)
    worst = np.where(np.arange(300) < 30, np.where(labels, -99, 99), scores)
    scores[:30] = np.nan
    history = run(PooledMetrics("binary"), scores, labels)
    assert history.rounds[0].metrics["auc"] == pytest.approx(reference.roc_auc_score(labels, worst), abs=0.002)
    assert history.rounds[0].metrics["accuracy"] == pytest.approx(np.mean((worst > 0) == labels))
    assert find_warnings(history) == {"scores_not_finite"}


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: PooledMetrics("multi-class", 3), "no kind"),
        (lambda: PooledMetrics("multiclass"), "num_classes"),
        (lambda: PooledMetrics("binary").compute([0.1, 0.2], [1, 2]), "not one of 0 to 1"),
        (lambda: PooledMetrics("multiclass", 3).compute(np.zeros((5, 4)), np.zeros(5)), "shapes"),
        (lambda: PooledMetrics("binary", scores="probabilities").compute([1.5], [1]), "outside"),
    ],
)
def test_mistakes_are_named(build, message):
    with pytest.raises(ConfigError, match=message):
        build()


def test_protected_evaluation_releases_only_the_counts_that_its_metrics_need():
    scores, labels = draw_binary(100)
    (round,) = run(PooledMetrics("binary"), scores, labels, {"protection": "masks", "metrics": ["f1"]}).rounds
    assert set(round.metrics) == {"accuracy", "precision", "recall", "specificity", "f1"}
    (round,) = run(PooledMetrics("binary"), scores, labels, {"protection": "masks"}).rounds
    assert (round.pooled, round.site_averages) == (None, ("accuracy",))


@pytest.mark.parametrize("protection", ["none", "masks"])
def test_private_auc_is_close_and_states_its_error(protection):
    scores, labels = draw_binary(1000)
    privacy = {"bounds": {"auc": [0, 1]}, "target_epsilon": 8.0}
    history = run(
        PooledMetrics("binary"), scores, labels, {"metric": "auc", "protection": protection, "privacy": privacy}
    )
    (round,) = history.rounds
    exact = compute_rates(labels, scores > 0, "binary") | {"auc": reference.roc_auc_score(labels, scores)}
    for name, value in exact.items():
        assert 0.002 < round.pooled["standard_errors"][name] < 0.03
        assert 0 < abs(round.metrics[name] - value) < 0.005 + 5 * round.pooled["standard_errors"][name]
    assert not find_warnings(history) & {"metrics_imprecise", "auc_unresolved", "metrics_averaged", "metric_incomplete"}


def test_private_metrics_warn_if_noise_or_bins_hide_them():
    scores, labels = draw_binary(200)
    evaluation = {"metric": "auc", "privacy": {"bounds": {"auc": [0, 1]}, "noise_multiplier": 5.0}}
    history = run(PooledMetrics("binary"), scores, labels, evaluation)
    assert "metrics_imprecise" in find_warnings(history)
    assert all(0 <= value <= 1 for value in history.rounds[0].metrics.values())
    evaluation["privacy"]["noise_multiplier"] = 0.1
    assert "auc_unresolved" in find_warnings(run(PooledMetrics("binary"), scores / 1000 - 3, labels, evaluation))


def test_a_robust_rule_stops_on_the_median_whatever_the_counts_say():
    pooled, (scores, labels) = PooledMetrics("binary"), draw_binary(400)
    honest = [make_task(pooled, scores[i::4], labels[i::4]) for i in range(4)]
    byzantine = make_task(pooled, np.tile([-9.0, 9.0], 10_000), np.tile([0, 1], 10_000))
    plan = make_plan({"metric": "auc", "target": 0.99}, rounds=2, aggregator={"name": "median"})
    rounds = simulate([*honest, byzantine], plan).rounds
    median = np.median([1, *(reference.roc_auc_score(labels[i::4], scores[i::4]) for i in range(4))])
    assert len(rounds) == 2
    assert rounds[0].metrics["auc"] == pytest.approx(median)
    assert rounds[0].metrics["pooled/auc"] > 0.99
    assert "auc" in rounds[0].site_averages


@pytest.mark.parametrize("evaluation", [{}, MASKS])
def test_a_site_without_counts_makes_the_metrics_averages(evaluation):
    pooled, (scores, labels) = PooledMetrics("binary"), draw_binary(300)
    own = [pooled.compute(scores[i::3], labels[i::3]) for i in range(3)]
    older = ArrayTask(
        name="fixed",
        initial=lambda _: {"w": np.zeros(1)},
        train=lambda arrays, _: (arrays, 1),
        evaluate=lambda _: (100, dict(own[2])),
    )
    tasks = [*(make_task(pooled, scores[i::3], labels[i::3]) for i in range(2)), older]
    history = simulate(tasks, make_plan(evaluation))
    assert history.rounds[0].metrics["auc"] == pytest.approx(np.mean([one["auc"] for one in own]))
    assert "auc" in history.rounds[0].site_averages
    assert "metrics_not_pooled" in find_warnings(history)


@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("algorithm", [None, {"name": "ditto"}])
def test_a_torch_task_needs_one_argument(algorithm, private):
    features, labels = map(torch.from_numpy, draw_classes(90, 3))
    tasks = [
        TorchTask(
            name="fixed",
            model=lambda: torch.nn.Linear(3, 3),
            loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
            train_data=lambda data=data: TensorDataset(data.tensors[0] + 0.01, data.tensors[1]),
            test_data=lambda data=data: data,
            metrics=PooledMetrics("multiclass", 3, extra=lambda _model, _batches: {"one": 1.0}),
            mean_metrics=["one"],
            evaluation_batch_size=16,
        )
        for data in (TensorDataset(features[labels == i].float(), labels[labels == i]) for i in range(3))
    ]
    privacy = {"bounds": {"f1": [0, 1], "one": [0, 2]}, "noise_multiplier": 1e-3} if private else None
    history = simulate(tasks, make_plan({"metric": "f1", "privacy": privacy}, algorithm=algorithm))
    weight, bias = history.model.arrays().values()
    predicted = (features.numpy() @ weight.T + bias).argmax(1)
    (round,), prefix = history.rounds, "global/" if algorithm else ""
    assert round.metrics[f"{prefix}f1"] == pytest.approx(
        reference.f1_score(labels, predicted, average="macro"), abs=2e-3
    )
    assert "one" in round.site_averages


@pytest.mark.parametrize("loss", ["log_loss", "hinge"])
def test_sklearn_classifiers_pool_by_default(loss):
    features, labels = draw_classes(200, 2)
    names = np.array(["ill", "well"])[labels]
    tasks = [
        sklearn_task(
            name="fixed",
            estimator=SGDClassifier(loss=loss),
            num_features=2,
            classes=["well", "ill"],
            data=lambda: (features + 0.01, names),
            test_data=lambda rows=labels == i: (features[rows], names[rows]),
        )
        for i in range(2)
    ]
    history = simulate(tasks, make_plan())
    margins = features @ history.model.arrays()["coef"][0]
    assert history.rounds[0].metrics["auc"] == pytest.approx(reference.roc_auc_score(labels, margins), abs=0.002)
    assert ("ece" in history.rounds[0].metrics, history.rounds[0].site_averages) == (loss == "log_loss", ("loss",))
