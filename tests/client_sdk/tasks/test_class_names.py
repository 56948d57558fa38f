"""A task's class names, and training under those of a run. The reference is data that has the run's numbers."""

import json
from dataclasses import replace
from types import SimpleNamespace

import foedus
import numpy as np
import pytest
import torch
from class_folders import NAMES, Folders, build_task, task_for
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.class_numbering import compare_classes
from foedus.client_sdk.training.class_numbers import renumber_batch
from foedus.core.class_names import use_labels
from foedus.errors import ConfigError
from foedus.models.modelfile import ModelFile
from foedus.plan import ExamplePrivacy, LocalTraining
from foedus.simulations.virtual.fleet import Fleet
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset

JOB = TrainingJob(run="r", round=1, site="s", training=LocalTraining(epochs=2, learning_rate=0.5), seed=1)
LACKING = ("atypical", "malignant")


class Wrapper:
    def __init__(self, dataset):
        self.dataset = dataset

    def __len__(self):
        return len(self.dataset)

    def __getitem__(self, index):
        return self.dataset[index]


def with_id2label(names):
    module = nn.Linear(3, 3)
    module.config = SimpleNamespace(id2label=dict(enumerate(names)))
    return module


def no_data():
    raise FileNotFoundError("data/train")


def compare(task, labels):
    with use_labels(labels):
        return compare_classes(labels, task.describe_classes(probe=True)).status


@pytest.mark.parametrize(
    "wrap",
    [
        lambda data: data,
        lambda data: DataLoader(Subset(Subset(data, range(len(data))), range(0, len(data), 2)), 8, shuffle=True),
        lambda data: ConcatDataset([data, data]),
    ],
)
@pytest.mark.parametrize("own", [LACKING, ("Malignant", " benign", "ATYPICAL")])
def test_a_site_trains_and_evaluates_as_if_it_had_the_runs_numbers(own, wrap):
    site = build_task(lambda: wrap(Folders(own)))
    reference = build_task(lambda: wrap(Folders(NAMES, held=own)), labels=())
    initial = build_task(lambda: Folders(NAMES)).initial(0)
    assert initial.layout.labels == NAMES
    trained = reference.train(initial, JOB).model
    np.testing.assert_array_equal(site.train(initial, JOB).model.trainable_D, trained.trainable_D)
    assert site.evaluate(trained.with_labels(NAMES)).metrics == reference.evaluate(trained).metrics
    assert list(site.evaluate_examples(trained.with_labels(NAMES))) == list(reference.evaluate_examples(trained))


def test_dp_sgd_learns_the_runs_numbers():
    site = build_task(lambda: Folders(LACKING, size=300))
    job = replace(JOB, privacy=ExamplePrivacy(noise_multiplier=0.6, clip_norm=1.0))
    trained = site.train_privately(site.initial(0).with_labels(NAMES), job).model
    assert build_task(lambda: Folders(NAMES, held=LACKING)).evaluate(trained).metrics["accuracy"] > 0.9


def test_people_are_renumbered_once():
    site = build_task(lambda: Folders(NAMES[1:] + NAMES[:1]), labels=NAMES, person=lambda example: float(example[0][0]))
    trained = site.train(site.initial(0), JOB).model
    assert np.mean([one["accuracy"] for own in site.evaluate_people(trained) for one in own]) > 0.9


def test_each_set_has_its_own_numbering_and_labels_need_no_names_in_the_model():
    task = build_task(lambda: Folders(NAMES), labels=NAMES, test_data=lambda: Folders(LACKING))
    trained = task.train(task.initial(0).with_labels(()), JOB).model
    assert task.evaluate(trained).metrics["accuracy"] > 0.9


@pytest.mark.parametrize(
    ("data", "id2label", "expected"),
    [
        (no_data, None, ()),
        (no_data, NAMES, NAMES),
        (no_data, ("LABEL_0", "LABEL_1", "LABEL_2"), ()),
        (no_data, ("cat", "dog", "hen", "owl"), ()),  # the head was replaced
        (lambda: Folders(LACKING), None, ()),
        (lambda: Folders(LACKING), NAMES[::-1], NAMES[::-1]),
        (lambda: Folders(NAMES), ("negative", "neutral", "positive"), NAMES),
    ],
)
def test_an_initial_model_has_names_only_if_they_describe_every_output(data, id2label, expected):
    task = build_task(data)
    if id2label:
        task = replace(task, model=lambda: with_id2label(id2label))
    assert task.initial(0).layout.labels == expected


@pytest.mark.parametrize(
    ("data", "options", "labels", "expected"),
    [
        (lambda: Folders(LACKING), {}, (), "partial"),
        (lambda: Folders(NAMES), {}, (), "full"),
        (lambda: Folders(LACKING), {"labels": NAMES}, (), "full"),
        (lambda: Folders(NAMES), {"test_data": lambda: Folders(NAMES[::-1])}, (), "partial"),
        (lambda: Folders(NAMES), {}, ("atypical", "benign", "cyst"), "conflict"),
        (lambda: Folders(NAMES), {}, ("a", "b", "c"), "conflict"),
        (lambda: Folders(NAMES), {}, ("0", "1", "2"), "full"),
        (lambda: Folders(NAMES), {"model": lambda: with_id2label("abc")}, ("a", "b", "c"), "full"),
        (lambda: Folders(NAMES), {"labels": ()}, ("a", "b", "c"), "unknown"),
        (lambda: Folders(NAMES).rows, {}, NAMES, "unknown"),
        (lambda: Wrapper(Folders(NAMES)), {}, NAMES, "matched"),
        (lambda: Wrapper(Folders(LACKING)), {}, NAMES, "conflict"),
        (lambda: ConcatDataset([Folders(NAMES), Folders(LACKING)]), {}, NAMES, "conflict"),
        (lambda: Folders(LACKING), {"train_function": lambda *_: (1, {})}, NAMES, "conflict"),
        (lambda: Folders(NAMES[:2]), {"train_function": lambda *_: (1, {})}, NAMES, "matched"),
        (lambda: Folders(LACKING), {"collate": lambda rows: {"x": 0}}, NAMES, "conflict"),
    ],
)
def test_a_site_matches_only_what_is_unambiguous(data, options, labels, expected):
    assert compare(build_task(data, **options), labels) == expected


def test_a_job_fails_without_naming_a_class_if_the_data_no_longer_matches():
    task = build_task(lambda: Folders(NAMES))
    with pytest.raises(ConfigError, match="cannot be matched") as caught:
        task.train(task.initial(0).with_labels(["atypical", "benign", "cyst"]), JOB)
    assert "malignant" not in str(caught.value)


def test_tokens_and_label_columns_are_renumbered():
    tokens = {"input_ids": torch.zeros(1, 3), "labels": torch.tensor([[0, -100, 2]])}
    assert renumber_batch(tokens, (1, 2, 0))["labels"].tolist() == [[1, -100, 0]]
    assert renumber_batch((0, torch.tensor([[1.0, 0, 0]])), (1, 2, 0))[1].tolist() == [[0, 1, 0]]
    for unclear in ((0, torch.tensor([1]), torch.tensor([2])), {"labels": torch.tensor([[1, 0, 0]])}):
        with pytest.raises(ConfigError, match="no targets"):
            renumber_batch(unclear, (1, 2, 0))


@pytest.mark.parametrize("labels", ["ab", {"a", "b"}, 3, ["a", "a"], ["a", ""]])
def test_invalid_labels_are_refused(labels):
    with pytest.raises(ConfigError, match=r"labels|class names"):
        build_task(no_data, labels=labels)


def test_an_estimator_objects_to_other_classes():
    from sklearn.linear_model import SGDClassifier

    task = foedus.sklearn_task(name="t", estimator=SGDClassifier(), num_features=3, data=no_data, classes=NAMES[::-1])
    assert task.initial(0).layout.labels == NAMES
    assert (compare(task, NAMES), compare(task, NAMES[::-1])) == ("matched", "conflict")


@pytest.mark.parametrize("options", [{}, {"vectorised": True}, {"fleet": Fleet()}])
def test_a_simulation_takes_the_names_from_any_site(options, tmp_path):
    tasks = {"a": task_for("atypical,malignant"), "b": task_for(",".join(NAMES), 1), "c": task_for("malignant", 2)}
    history = foedus.simulate(tasks, rounds=4, training={"epochs": 2, "learning_rate": 0.5}, **options)
    assert history.model.layout.labels == NAMES
    assert history.rounds[-1].pooled["labels"] == list(NAMES)
    assert history.model.arrays()["weight"].argmax(axis=0).tolist() == [0, 1, 2]
    assert "labels_unverified" not in [notice.code for notice in history.notices]
    assert json.loads(
        (foedus.export_model(history.model, tmp_path / "out", tasks["a"]) / "labels.json").read_text()
    ) == list(NAMES)


def test_a_simulation_is_refused_if_no_site_names_every_output():
    tasks = {"a": task_for("atypical,benign"), "b": task_for("atypical,benign", 1)}
    with pytest.raises(ConfigError, match=r"at a, b .* does not name every output.* labels=\(\)"):
        foedus.simulate(tasks, rounds=1, training={"epochs": 1})
    for labels in ((), NAMES):
        foedus.simulate({site: replace(tasks[site], labels=labels) for site in tasks}, rounds=1, training={"epochs": 1})


def test_an_operator_without_data_names_the_classes_on_the_command_line(tmp_path):
    words = ["task", "init", "class_folders:task_for", str(tmp_path / "initial"), "--with", "classes=missing"]
    assert CliRunner().invoke(root, [*words, "--label", "a", "--label", "a"]).exit_code == 2
    assert "3 class names" in CliRunner().invoke(root, [*words, *(f"--label={name}" for name in NAMES)]).output
    assert ModelFile.open(tmp_path / "initial").layout.labels == NAMES
