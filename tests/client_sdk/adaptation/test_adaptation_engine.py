"""The engine that adapts a model, against scikit-learn and the tasks' own evaluation."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.adaptation import candidates, recipe
from foedus.client_sdk.adaptation.calibration import PRIOR, fit_calibration, recalibrate
from foedus.client_sdk.adaptation.choice import count_wins
from foedus.client_sdk.adaptation.engine import adapt, evaluate, open_learner
from foedus.client_sdk.adaptation.metrics import resample
from foedus.client_sdk.adaptation.scores import Classified, Scores, deal_groups
from foedus.errors import ConfigError
from foedus.models.modelfile import Model
from scipy import stats
from sklearn.metrics import accuracy_score, balanced_accuracy_score, recall_score, roc_auc_score
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, l1_loss, mse_loss
from torch.nn.utils import parametrizations, prune
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler

MAX_TRIALS = recipe.MAX_TRIALS


@pytest.fixture(autouse=True)
def short_search(monkeypatch):
    monkeypatch.setattr(recipe, "MAX_TRIALS", 2)


def draw(size, seed, prevalence=0.3):
    generator = torch.Generator().manual_seed(seed)
    labels = (torch.rand(size, generator=generator) < prevalence).long()
    return TensorDataset(torch.randn(size, 8, generator=generator) + 0.6 * labels[:, None], labels)


def make_task(**changes):
    fields = {
        "model": lambda: nn.Linear(8, 2),
        "loss": lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        "metrics": PooledMetrics("binary"),
        "train_data": lambda: draw(200, 0),
        "test_data": lambda: draw(120, 1),
    }
    return TorchTask(name="toy", **fields | changes)


def make_federated(task):
    """Return the best model for a prevalence of one half."""
    return Model.of(task.layout(), {"weight": [[0] * 8, [0.6] * 8], "bias": [0, -1.44]})


def test_a_small_site_keeps_the_model_and_compares_it_with_training_alone():
    task = make_task(train_data=lambda: draw(10, 0))
    comparison = adapt(task, make_federated(task)).comparison
    assert (comparison.chosen, list(comparison.gains)) == ("federated", ["alone"])
    assert comparison.gains["alone"]["loss"].value < 0


@pytest.mark.parametrize("metrics", [PooledMetrics("binary"), None])
def test_metrics_match_scikit_learn(metrics):
    task = make_task(metrics=metrics)
    model = make_federated(task)
    features, labels = task.test_data().tensors
    logits = task.load_module(model)(features).detach()
    result = evaluate(task, model)
    assert result.metrics["auc"].value == pytest.approx(roc_auc_score(labels, logits[:, 1]))
    assert result.metrics["loss"].value == pytest.approx(float(cross_entropy(logits, labels)))
    recalls = [result.classes[name]["sensitivity"].value for name in "01"]
    assert recalls == pytest.approx(recall_score(labels, logits.argmax(1), average=None))
    assert result.metrics["mean_recall"].value == pytest.approx(balanced_accuracy_score(labels, logits.argmax(1)))
    assert result.metrics["accuracy"].value == pytest.approx(accuracy_score(labels, logits.argmax(1)))
    assert result.metrics.keys() == {"auc", "loss", "mean_recall", "accuracy"}


def test_intervals_cover_the_mean_if_a_persons_examples_are_equal():
    person = np.arange(3000) // 10
    groups = deal_groups(person, np.arange(3000), 100)
    covered = []
    for losses in np.random.default_rng(0).normal(size=(400, 300)):
        scores = Scores(losses[person][np.array(groups)].sum(axis=1), np.full(100, 30.0))
        interval = resample(scores).estimate("loss")
        covered.append(interval.low < 0 < interval.high)
    assert 0.92 < np.mean(covered) < 0.98


@pytest.mark.parametrize("size", [12, 30])
@pytest.mark.parametrize(
    ("distribution", "least"),
    [(stats.norm(), 0.92), (stats.beta(16, 4), 0.91), (stats.expon(), 0.84)],
    ids=["normal", "dice", "skewed"],
)
def test_intervals_cover_the_mean_at_a_small_site(distribution, least, size):
    samples = distribution.rvs((400, size), random_state=0)
    intervals = [resample(Scores(losses, np.ones(size))).estimate("loss") for losses in samples]
    coverage = np.mean([one.low < distribution.mean() < one.high for one in intervals])
    assert least < coverage < 0.98


@pytest.mark.middle
def test_intervals_cover_the_rates_and_their_gains_at_a_small_site():
    generator, size, covered = np.random.default_rng(0), 12, []
    true = {"accuracy": stats.norm.cdf([1.3, 0.8]), "auc": stats.norm.cdf(np.sqrt(2) * np.array([1.3, 0.8]))}
    true["mean_recall"] = true["accuracy"]
    for _ in range(100):
        labels = generator.permutation(size) % 2
        noise = (generator.normal(size=size) + generator.normal(size=(2, size))) / np.sqrt(2)
        own, other = (
            resample(
                Scores(
                    np.ones(size), np.ones(size), Classified(row[:, None], np.eye(2)[labels], np.arange(size), False)
                )
            )
            for row in np.outer([1.3, 0.8], 2 * labels - 1) + noise
        )
        pairs = [(own.estimate(name), values[0]) for name, values in true.items()]
        pairs += [(own.estimate_gain(other, name), values[0] - values[1]) for name, values in true.items()]
        covered.append([interval.low <= value <= interval.high for interval, value in pairs])
    assert np.mean(covered, axis=0).min() > 0.9


@pytest.mark.parametrize("needs_two", [False, True])
def test_a_small_sites_interval_is_as_wide_as_students(needs_two):
    values = torch.tensor(stats.norm.ppf(np.linspace(0.04, 0.96, 12)), dtype=torch.float32)[:, None]

    def loss(model, batch):
        assert len(batch) > needs_two
        return batch.mean() + 0 * model(batch).sum()

    task = make_task(model=lambda: nn.Linear(1, 1), loss=loss, metrics=None, test_data=lambda: values)
    found = evaluate(replace(task, train_data=lambda: values + 1), task.initial(0)).metrics["loss"]
    expected = stats.ttest_1samp(values[:, 0].numpy(), 0).confidence_interval()
    assert (found.low, found.high) == pytest.approx(expected, rel=0.6 if needs_two else 0.1)


@pytest.mark.parametrize("names_people", [True, False])
def test_validation_shares_no_person_or_copy_with_training(names_people):
    owner = torch.arange(200) % 50
    data = TensorDataset(*draw(200, 0).tensors, owner) if names_people else TensorDataset(*draw(50, 0)[owner])
    task = make_task(train_data=lambda: data, person=2 if names_people else None)
    split = recipe.split_people(open_learner(task, task.initial(0)).list_people(held_out=False), 0)
    assert not set(split.fitting % 50) & set(np.concatenate(split.validation) % 50)


def build_network():
    return nn.Sequential(nn.Linear(8, 4), nn.ReLU(), nn.Linear(4, 2))


@pytest.mark.parametrize(
    "changes",
    [{}, {"model": build_network}, {"model": lambda: nn.Linear(8, 2, bias=False)}],
    ids=["linear", "network", "trained"],
)
def test_held_out_records_affect_neither_the_model_nor_the_threshold(changes):
    task = make_task(**changes)
    federated = task.initial(0) if changes else make_federated(task)
    features, labels = draw(600, 1, 0.5).tensors
    tasks = (replace(task, test_data=lambda data=data: data) for data in (None, TensorDataset(features, 1 - labels)))
    first, second = (adapt(one, federated, sensitivity=0.8) for one in tasks)
    assert first.comparison.chosen == second.comparison.chosen != "federated"
    assert first.comparison.threshold == second.comparison.threshold
    np.testing.assert_array_equal(first.model.trainable_D, second.model.trainable_D)


def test_the_report_names_a_model_that_is_clearly_better_on_the_held_out_records():
    task = make_task(train_data=lambda: draw(400, 0, 0.1), test_data=lambda: draw(400, 1, 0.5))
    comparison = adapt(task, make_federated(task)).comparison
    assert comparison.chosen == "fine-tuned"
    assert "The federated model has a clearly lower loss on the held-out records." in comparison.notes


def test_a_rare_outcome_keeps_its_auc_and_gets_a_threshold():
    task = make_task(train_data=lambda: draw(2000, 0, 0.05), test_data=lambda: draw(2000, 1, 0.05))
    result = adapt(task, make_federated(task), sensitivity=0.8)
    comparison = result.comparison
    features, labels = task.test_data().tensors
    flagged = task.load_module(result.model)(features).softmax(1)[:, 1] >= comparison.threshold
    reported = comparison.candidates[comparison.chosen].metrics["sensitivity"].value
    assert reported == pytest.approx(recall_score(labels, flagged))
    assert reported == pytest.approx(0.8, abs=0.15)
    assert comparison.gains["federated"]["auc"].value > -0.02
    assert comparison.gains["federated"]["loss"].high < 0
    assert any("recall of class 1 falls" in note for note in comparison.notes)
    with pytest.raises(ConfigError, match="too few"):
        adapt(task, make_federated(task), sensitivity=0.999)


def test_the_choice_does_not_reward_predicting_the_majority():
    task = make_task(train_data=lambda: draw(1000, 0, 0.03))
    constant = Model.of(task.layout(), {"weight": np.zeros((2, 8)), "bias": [0, -3.5]})
    learner = open_learner(task, constant)
    useful, majority = (learner.score(one, np.split(np.arange(1000), 20)) for one in (make_federated(task), constant))
    assert majority.loss < useful.loss
    assert count_wins(majority, useful) == 0


def test_a_small_site_without_a_case_keeps_the_federations_model():
    task = make_task(train_data=lambda: draw(40, 0, 0.0))
    federated = Model.of(task.layout(), {"weight": [[0] * 8, [0.6] * 8], "bias": [0, -4.4]})
    assert adapt(task, federated, max_trainings=0).comparison.chosen == "federated"


@pytest.mark.parametrize(("limit", "most"), [(3, 0), (4, 4), (None, 6)])
@pytest.mark.usefixtures("large_model")
def test_trainings_are_limited(monkeypatch, limit, most):
    fitted = []
    monkeypatch.setattr(recipe, "_train", lambda _, start, examples, *rest: fitted.append(examples) or start)
    task = make_task(**predict_one(l1_loss))
    adapt(task, task.initial(0), max_trainings=limit)
    assert most - 1 <= len(fitted) <= most
    if fitted:  # the search leaves a quarter out, and the last training has everyone
        assert (len(fitted[0]), len(fitted[-1])) == (150, 200)


@pytest.mark.parametrize(("lead", "expected"), [(0.7, "fine-tuned"), (2.5, "alone")])
@pytest.mark.usefixtures("large_model")
def test_training_alone_must_lead_by_more_than_a_standard_error(monkeypatch, lead, expected):
    noise = np.tile([1.0, -1.0], 10)
    losses = iter([np.full(20, -9.0), noise - 9 - lead / np.sqrt(20)])  # of fine-tuning, and of training alone
    monkeypatch.setattr(
        candidates, "search", lambda _, start, *rest: recipe.Fit(start, Scores(next(losses), 1 + 0 * noise))
    )
    task = make_task(**predict_one(l1_loss))
    assert adapt(task, task.initial(0)).comparison.chosen == expected


@pytest.mark.parametrize(("free", "options", "most"), [(0, {}, 2), (1e12, {"examples_at_once": 8}, 8), (1e12, {}, 32)])
def test_training_uses_a_batch_that_fits(monkeypatch, free, options, most):
    monkeypatch.setattr("foedus.client_sdk.adaptation.torch_learner.free_bytes", lambda _: free)
    sizes = []
    task = make_task(
        loss=lambda net, batch: sizes.append(len(batch[0])) or cross_entropy(net(batch[0]), batch[1]), **options
    )
    model = task.initial(0)
    recipe._train(open_learner(task, model), model, np.arange(64), recipe.Setting(0.01, 1, 1), 0, lambda _: None)
    assert max(sizes) == most


def test_a_loss_that_compares_patients_is_scored_on_whole_batches():
    def cox(model, batch):
        order = batch[0][:, 0].argsort(descending=True)
        risks, events = model(batch[0])[order, 1], batch[1][order]
        return ((risks.logcumsumexp(0) - risks) * events).sum() / events.sum()

    task = make_task(loss=cox, metrics=None)
    model = make_federated(task)
    found = evaluate(task, model).metrics["loss"]
    assert found.value == pytest.approx(cox(task.load_module(model), task.test_data().tensors).item(), rel=1e-4)
    assert found.value / 2 < found.low < found.value < found.high < 2 * found.value


@pytest.mark.parametrize(
    "changes",
    [
        {"model": lambda: nn.Sequential(nn.Linear(8, 2), nn.Tanh())},
        {"loss": lambda model, batch: (model(batch[0])[:, 1] - batch[1]).abs().mean()},
        {"model": lambda: nn.Linear(8, 1), "loss": lambda model, batch: l1_loss(model(batch[0])[:, 0], 1.0 * batch[1])},
    ],
    ids=["not the output", "metrics of another loss", "median"],
)
def test_no_standard_loss_replaces_the_tasks_own(changes):
    task = make_task(**changes)
    assert open_learner(task, task.initial(0)).open_network(task.initial(0)).family is None


def test_a_head_without_a_bias_gets_no_regression():
    task = make_task(model=lambda: nn.Linear(8, 2, bias=False))
    assert open_learner(task, task.initial(0)).open_network(task.initial(0)) is None


@pytest.fixture
def large_model(monkeypatch):
    """Count every model as too large for a regression under its own loss."""
    monkeypatch.setattr("foedus.client_sdk.adaptation.torch_network.MAX_DISTILLED_VALUES", 0)


@pytest.mark.parametrize("factor", [0.05, 1, 100])
def test_calibration_reaches_a_stationary_point(factor):
    rng = np.random.default_rng(0)
    labels = rng.choice(4, 500, p=[0.8, 0.15, 0.05, 0])
    logits = factor * (rng.normal(size=(500, 4)) + 2 * np.eye(4)[labels])
    fitted = fit_calibration(Classified(logits, np.eye(4)[labels], labels, False))
    scale, bias = (torch.tensor(one, dtype=torch.float64, requires_grad=True) for one in fitted)
    loss = cross_entropy(scale * torch.tensor(logits) + bias, torch.tensor(labels), reduction="sum")
    (loss + PRIOR / 2 * ((scale - 1) ** 2 + bias.square().sum())).backward()
    assert max(scale.grad.abs(), *bias.grad.abs()) < 1e-3


def test_calibration_is_not_folded_into_a_layer_that_only_looks_like_the_output():
    task = make_task(model=lambda: nn.Sequential(nn.Linear(8, 2), nn.Tanh()))
    model = task.initial(0)
    assert recalibrate(open_learner(task, model), model, np.split(np.arange(200), 10)) is None


def write_loss(weight):
    def loss(model, batch):
        return -(model(batch[0]).log_softmax(1).gather(1, batch[1][:, None])[:, 0] * weight ** batch[1]).mean()

    return loss


WEIGHTED_LOSSES = {
    "declared": lambda model, batch: cross_entropy(model(batch[0]), batch[1], torch.tensor([1.0, 9.0])),
    "written out": write_loss(9.0),
}


def make_rare_task(loss, size):
    return make_task(loss=loss, train_data=lambda: draw(size, 0, 0.1), test_data=lambda: draw(size // 3, 1, 0.1))


def measure_mean_risk(task, model):
    return float(task.load_module(model)(draw(4000, 2, 0.1).tensors[0]).detach().softmax(1)[:, 1].mean())


@pytest.mark.parametrize("loss", WEIGHTED_LOSSES)
def test_the_recalibrated_model_gives_true_risks_despite_class_weights(loss):
    task = make_rare_task(WEIGHTED_LOSSES[loss], 900)
    result = adapt(task, make_federated(task), max_trainings=0)
    assert "recalibrated" in result.comparison.candidates
    assert measure_mean_risk(task, result.models["recalibrated"]) == pytest.approx(0.1, abs=0.02)
    assert measure_mean_risk(task, result.model) > 0.2


@pytest.mark.parametrize("loss", WEIGHTED_LOSSES)
@pytest.mark.parametrize(("size", "keeps_risks"), [(90, True), (1500, False)])
@pytest.mark.parametrize("is_large", [False, True])
def test_class_weights_replace_true_risks_only_on_clear_evidence(request, loss, size, keeps_risks, is_large):
    if is_large:
        request.getfixturevalue("large_model")
    task = make_rare_task(WEIGHTED_LOSSES[loss], size)
    federated = Model.of(task.layout(), {"weight": [[0] * 8, [0.6] * 8], "bias": [0, -1.44 - np.log(9)]})
    assert (abs(measure_mean_risk(task, adapt(task, federated).model) - 0.1) < 0.04) == keeps_risks


@pytest.mark.usefixtures("large_model")
def test_without_training_a_written_out_loss_is_recalibrated():
    task = make_rare_task(write_loss(1.0), 900)
    assert adapt(task, make_federated(task), max_trainings=0).comparison.chosen == "recalibrated"


@pytest.mark.usefixtures("large_model")
def test_recalibration_is_chosen_for_three_classes_of_another_prevalence():
    generator = np.random.default_rng(0)
    labels = torch.tensor(generator.choice(3, 2000, p=[0.9, 0.05, 0.05]))
    data = TensorDataset(torch.eye(3)[labels] + torch.tensor(generator.normal(size=(2000, 3))).float(), labels)
    task = make_task(
        model=lambda: nn.Linear(3, 3),
        loss=write_loss(1.0),
        metrics=PooledMetrics("multiclass", 3),
        train_data=lambda: data,
        test_data=lambda: None,
    )
    federated = Model.of(task.layout(), {"weight": np.eye(3), "bias": np.zeros(3)})  # for equally frequent classes
    assert adapt(task, federated, max_trainings=0).comparison.chosen == "recalibrated"


@pytest.mark.parametrize("changes", [{}, {"loss": write_loss(1.0)}], ids=["regression", "training"])
@pytest.mark.usefixtures("large_model")
def test_adapting_discounts_weights_that_are_mostly_noise(changes):
    task = make_task(**changes)
    noisy = replace(task.initial(0), trainable_D=30 * task.initial(1).trainable_D)
    comparison = adapt(task, noisy).comparison
    assert comparison.candidates[comparison.chosen].metrics["auc"].value > 0.8


class Stream(IterableDataset):
    def __iter__(self):
        return iter(draw(200, 0))


def oversample():
    data = draw(200, 0)
    return DataLoader(data, 16, sampler=WeightedRandomSampler(1 + data.tensors[1], 200))


def train_by_hand(model, data, job):
    optimizer = torch.optim.Adam(model.parameters(), job.training.learning_rate)
    for _ in range(job.training.epochs):
        optimizer.zero_grad()
        cross_entropy(model(data.tensors[0]), data.tensors[1]).backward()
        optimizer.step()
    return len(data), {}


def draw_masks(seed):
    images = torch.randn(60, 1, 4, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(images, (images[:, 0] > 0).long())


def predict_one(loss):
    return {
        "model": lambda: nn.Linear(8, 1),
        "loss": lambda model, batch: loss(model(batch[0]).squeeze(), batch[1].float()),
        "metrics": None,
    }


KINDS = {
    "stream": {"train_data": Stream},
    "sampler": {"train_data": oversample},
    "custom loop": {"train_function": train_by_hand},
    "batch norm": {"model": lambda: nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 2))},
    "median": predict_one(l1_loss),
    "one logit": predict_one(binary_cross_entropy_with_logits),
    "regression": predict_one(mse_loss),
    "people": {
        "train_data": lambda: TensorDataset(torch.arange(200) // 2, *draw(200, 0).tensors),
        "test_data": lambda: TensorDataset(torch.arange(200, 400) // 2, *draw(200, 1).tensors),
        "person": 0,
    },
    "multilabel": {
        "loss": lambda model, batch: binary_cross_entropy_with_logits(model(batch[0]), (batch[0][:, :2] > 0).float()),
        "metrics": PooledMetrics("multilabel", 2, predict=lambda model, batch: (model(batch[0]), batch[0][:, :2] > 0)),
    },
    "segmentation": {
        "model": lambda: nn.Conv2d(1, 2, 3, padding=1),
        "metrics": PooledMetrics("segmentation", 2),
        "train_data": lambda: draw_masks(0),
        "test_data": lambda: draw_masks(1),
    },
}


def require_reported(task):
    """Adapt an untrained model, and compare the report with the task's own evaluation."""
    initial = task.initial(1)
    result = adapt(task, initial)
    reported = result.comparison.candidates[result.comparison.chosen].metrics
    own = task.evaluate(result.model).metrics
    for name in own.keys() & reported.keys():
        assert reported[name].value == pytest.approx(own[name], rel=3e-3), name  # a mean over tokens depends on batches
    return own["loss"] - task.evaluate(initial).metrics["loss"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_task_improves(kind):
    assert require_reported(make_task(**KINDS[kind])) < 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trainer", "lightning", "bert+lora", "gpt2+lora"])
def test_ported_and_lora_tasks_report_their_own_figures(name, monkeypatch):
    import huggingface
    import ported_tasks

    monkeypatch.setattr(recipe, "MAX_STEPS", 9)
    task = huggingface.task(name, 40) if "+" in name else ported_tasks.task(name)
    assert require_reported(task) < 0.1  # the labels are random


@pytest.mark.slow
def test_a_frozen_encoder_runs_far_less_often_with_the_cache(monkeypatch):
    def build():
        encoder = nn.Sequential(nn.Linear(8, 400), nn.Tanh(), nn.Linear(400, 300)).requires_grad_(False)
        return nn.Sequential(encoder, nn.Linear(300, 2))

    rows = []
    monkeypatch.setattr(nn.Tanh, "forward", lambda _, x: rows.append(len(x)) or x.tanh())
    task = make_task(
        model=build, test_data=lambda: None, loss=lambda net, batch: -net(batch[0]).softmax(1)[:, 0].mean()
    )
    cached = adapt(task, task.initial(0))
    num_cached = sum(rows)
    plain = adapt(replace(task, encoder_cache_bytes=0), task.initial(0))
    assert num_cached < sum(rows) / 10
    np.testing.assert_allclose(cached.model.trainable_D, plain.model.trainable_D, atol=1e-3)


HEADS = {
    "spectral_norm": nn.utils.spectral_norm,
    "weight_norm": nn.utils.weight_norm,
    "remove_weight_norm": lambda head: nn.utils.remove_weight_norm(nn.utils.weight_norm(head)),
    "parametrized spectral_norm": parametrizations.spectral_norm,
    "parametrized weight_norm": parametrizations.weight_norm,
    "prune": lambda head: prune.l1_unstructured(head, "weight", 0.25),
    "prune.remove": lambda head: prune.remove(prune.l1_unstructured(head, "weight", 0.25), "weight"),
}


@pytest.mark.filterwarnings("ignore:.*weight_norm.*deprecated")
@pytest.mark.parametrize("name", HEADS)
def test_a_reparametrised_head_is_adapted(name, monkeypatch):
    monkeypatch.setattr(recipe, "MAX_TRIALS", MAX_TRIALS)  # a spectral norm needs a larger learning rate
    task = make_task(model=lambda: HEADS[name](nn.Linear(8, 2)))
    result = adapt(task, task.initial(0), max_trainings=None if "spectral" in name else 4)
    features, labels = task.test_data().tensors
    logits = task.load_module(result.model).eval()(features).detach()
    assert roc_auc_score(labels, logits[:, 1] - logits[:, 0]) > 0.75  # the best possible is 0.88
    assert "spectral" in name or "recalibrated" in result.models
