"""The engine that adapts a model, against scikit-learn and the tasks' own evaluation."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.adaptation import recipe
from foedus.client_sdk.adaptation.calibration import PRIOR, fit_calibration, recalibrate
from foedus.client_sdk.adaptation.choice import choose
from foedus.client_sdk.adaptation.engine import adapt, evaluate, open_learner
from foedus.client_sdk.adaptation.metrics import resample, to_interval
from foedus.client_sdk.adaptation.scores import Classified, Scores, deal_groups
from foedus.errors import ConfigError
from foedus.models.modelfile import Model
from sklearn.metrics import recall_score, roc_auc_score
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler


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


def test_intervals_cover_the_mean_if_a_persons_examples_are_equal():
    person = np.arange(3000) // 10
    groups = deal_groups(person, np.arange(3000), 100)
    covered = []
    for losses in np.random.default_rng(0).normal(size=(400, 300)):
        scores = Scores(losses[person][np.array(groups)].sum(axis=1), np.full(100, 30.0))
        interval = to_interval(resample(scores).metrics["loss"])
        covered.append(interval.low < 0 < interval.high)
    assert 0.92 < np.mean(covered) < 0.98


@pytest.mark.parametrize("names_people", [True, False])
def test_validation_shares_no_person_or_copy_with_training(names_people):
    owner = torch.arange(200) % 50
    data = TensorDataset(*draw(200, 0).tensors, owner) if names_people else TensorDataset(*draw(50, 0)[owner])
    task = make_task(train_data=lambda: data, person=2 if names_people else None)
    split = recipe.split_people(open_learner(task, task.initial(0)).list_people(held_out=False), 0)
    assert not set(split.fitting % 50) & set(np.concatenate(split.validation) % 50)


def test_held_out_records_affect_neither_the_model_nor_the_threshold():
    task = make_task()
    tasks = task, replace(task, test_data=lambda: None)
    first, second = (adapt(one, make_federated(task), sensitivity=0.8) for one in tasks)
    assert first.comparison.threshold == second.comparison.threshold
    np.testing.assert_array_equal(first.model.trainable_D, second.model.trainable_D)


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
    assert choose({"federated": useful, "fine-tuned": useful, "alone": majority}) == "federated"


def test_recalibration_is_chosen_although_the_macro_auc_falls():
    generator = np.random.default_rng(0)
    labels = generator.choice(3, 2000, p=[0.9, 0.05, 0.05])
    logits = np.eye(3)[labels] + generator.normal(size=(2000, 3))  # calibrated for equally frequent classes
    groups = np.arange(2000) % 16

    def score(logits):
        losses = cross_entropy(torch.tensor(logits), torch.tensor(labels), reduction="none").numpy()
        classified = Classified(logits, np.eye(3)[labels], groups, is_multilabel=False)
        return Scores(np.bincount(groups, losses), np.bincount(groups).astype(float), classified)

    federated = score(logits)
    biases = np.log([[0.9, 0.02, 0.08], [0.9, 0.08, 0.02]])  # each fold estimates its own
    recalibrated = score(logits + biases[np.arange(2000) // 1000])
    assert choose({"federated": federated, "fine-tuned": recalibrated}) == "federated"
    assert choose({"federated": federated, "recalibrated": recalibrated}) == "recalibrated"


@pytest.mark.parametrize(("lead", "expected"), [(0.7, "fine-tuned"), (1.5, "alone")])
def test_training_alone_must_lead_by_a_standard_error(lead, expected):
    noise = np.tile([1.0, -1.0], 8)  # its mean has a standard error of 1/4
    losses = {"federated": np.full(16, 9.0), "fine-tuned": np.full(16, 3.0), "alone": 3 + noise - lead / 4}
    assert choose({name: Scores(loss, np.ones(16)) for name, loss in losses.items()}) == expected


def test_a_small_site_without_a_case_keeps_the_federations_model():
    task = make_task(train_data=lambda: draw(40, 0, 0.0))
    federated = Model.of(task.layout(), {"weight": [[0] * 8, [0.6] * 8], "bias": [0, -4.4]})
    assert adapt(task, federated, max_trainings=0).comparison.chosen == "federated"


@pytest.mark.parametrize(("limit", "expected"), [(10, 0), (13, 11)])
def test_trainings_are_limited_and_every_person_is_validated(monkeypatch, limit, expected):
    fitted = []
    monkeypatch.setattr(recipe, "_train", lambda _, start, examples, *rest: fitted.append(examples) or start)
    task = make_task()
    adapt(task, make_federated(task), max_trainings=limit)
    assert len(fitted) == expected
    assert not any(all(index in examples for examples in fitted) for index in range(200) if fitted)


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


def test_fine_tuning_discounts_weights_that_are_mostly_noise():
    task = make_task()
    initial = task.initial(0)
    noisy = replace(initial, trainable_D=30 * task.initial(1).trainable_D)
    learner = open_learner(task, initial)
    arguments = recipe.split_people(np.arange(200), 0), 0, lambda _: None
    direct = recipe.search(learner, noisy, *arguments)
    assert recipe.fine_tune(learner, noisy, initial, *arguments).scores.loss < 0.7 * direct.scores.loss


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
    task = make_task(model=build, test_data=lambda: None)
    cached = adapt(task, task.initial(0))
    num_cached = sum(rows)
    plain = adapt(replace(task, encoder_cache_bytes=0), task.initial(0))
    assert num_cached < sum(rows) / 10
    np.testing.assert_allclose(cached.model.trainable_D, plain.model.trainable_D, atol=1e-3)
