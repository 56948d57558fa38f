"""Datasets whose names may not describe their targets. The reference is the same task without class names."""

from dataclasses import replace
from types import SimpleNamespace

import foedus
import numpy as np
import pytest
import torch
from class_folders import NAMES, Folders, ImageFolder, build_task
from foedus.client_sdk.training.class_numbering import compare_classes
from foedus.core.class_names import use_labels
from torch.utils.data import ConcatDataset

LACKING = NAMES[1:]


class Corrected(ImageFolder):
    """A site's own fix for a missing folder."""

    def __getitem__(self, index):
        inputs, target = super().__getitem__(index)
        return inputs, NAMES.index(self.classes[target])


class Table(list):
    """Rows with the numbers of ``NAMES``, and ``classes`` in the order in which they occur."""

    def __init__(self, classes):
        super().__init__(Folders(NAMES, held=classes).rows)
        self.classes = list(classes)


class Augmented:
    def __init__(self, base, **attributes):
        vars(self).update(attributes, base=base)

    def __len__(self):
        return len(self.base)

    def __getitem__(self, index):
        return self.base[index]


def compare(task, labels):
    with use_labels(labels):
        return compare_classes(labels, task.describe_classes(probe=True)).status


def read_targets(task, labels, key=1):
    with use_labels(labels):
        (batch,) = task.batches(task.train_data(), 100, torch.device("cpu"))
    return batch[key].tolist()


@pytest.mark.parametrize(
    ("kind", "classes"),
    [
        (Corrected, [NAMES, LACKING, NAMES[::2]]),
        (Table, [NAMES[::-1], NAMES, LACKING]),
        (lambda own: ConcatDataset([Table(own), Table(own[:0:-1])]), [NAMES, NAMES[1:] + NAMES[:1]]),
    ],
)
@pytest.mark.parametrize("labels", [None, NAMES])
def test_a_program_that_numbers_its_classes_itself_trains_as_without_names(kind, classes, labels):
    def train(labels):
        tasks = {f"s{i}": build_task(lambda own=own: kind(own), labels=labels) for i, own in enumerate(classes)}
        tasks = {site: replace(task, renumber_targets=False) for site, task in tasks.items()}
        return foedus.simulate(
            tasks, rounds=1, training={"epochs": 1, "learning_rate": 0.5}, evaluation={"every": 0}
        ).model

    model = train(labels)
    np.testing.assert_array_equal(model.trainable_D, train(()).trainable_D)
    assert model.layout.labels == (labels or ())


@pytest.mark.parametrize(
    ("train", "test", "expected"),
    [
        (ImageFolder(LACKING), None, "matched"),
        (ImageFolder(LACKING, torch.tensor), None, "conflict"),
        (ImageFolder(NAMES, torch.tensor), None, "matched"),
        (Augmented(ImageFolder(LACKING)), None, "conflict"),
        (Augmented(ImageFolder(NAMES[::-1])), ImageFolder(NAMES[::-1]), "conflict"),
        (Folders(LACKING).rows, ImageFolder(LACKING), "conflict"),
        (Table(NAMES[::-1]), ImageFolder(LACKING), "conflict"),
        (Table(NAMES[::-1]), Table(NAMES), "conflict"),
        (Augmented(Folders(LACKING).rows, classes=LACKING), None, "conflict"),
        (Corrected(LACKING), None, "conflict"),
        (ConcatDataset([ImageFolder(LACKING), Augmented(Folders(NAMES).rows)]), None, "conflict"),
        (ConcatDataset([Augmented(ImageFolder(NAMES)), Augmented(ImageFolder(LACKING))]), None, "conflict"),
        (Augmented(Corrected(LACKING), targets_match_classes=False), None, "matched"),
        (Augmented(Corrected(LACKING), targets_match_classes=True), None, "conflict"),
    ],
)
def test_a_site_objects_to_evidence_of_other_numbers(train, test, expected):
    task = build_task(lambda: train, test_data=lambda: test, labels=NAMES)
    assert compare(task, NAMES) == expected


def test_a_wrapper_is_renumbered_once_the_user_vouches_for_it():
    task = build_task(lambda: Augmented(ImageFolder(LACKING), targets_match_classes=True))
    assert compare(task, NAMES) == "matched"
    assert read_targets(task, NAMES) == [1] * 20 + [2] * 20


@pytest.mark.parametrize(
    ("train", "test", "expected"),
    [
        (ImageFolder(NAMES), ImageFolder(NAMES[:2]), "full"),
        (ImageFolder(NAMES), ImageFolder(LACKING), "partial"),
        (Table(NAMES), Table(NAMES[::-1]), "full"),
    ],
)
def test_without_run_names_the_two_sets_are_compared_with_each_other(train, test, expected):
    assert compare(build_task(lambda: train, test_data=lambda: test), ()) == expected


@pytest.mark.parametrize("own", [NAMES[::-1], NAMES[1::-1]])
def test_a_column_that_was_mapped_to_the_models_numbers_keeps_them(own):
    datasets = pytest.importorskip("datasets")
    features = datasets.Features({"label": datasets.ClassLabel(names=own)})
    rows = datasets.Dataset.from_dict({"label": own}, features).map(
        lambda row: {"label": NAMES.index(own[row["label"]])}
    )
    module = torch.nn.Linear(3, 3)
    module.config = SimpleNamespace(id2label=dict(enumerate(NAMES)))
    task = build_task(lambda: rows, model=lambda: module)
    assert compare(task, NAMES) == "conflict"
    assert compare(replace(task, labels=NAMES), NAMES) == "conflict"
    assert read_targets(replace(task, renumber_targets=False), NAMES, "label") == [NAMES.index(name) for name in own]


def test_a_simulation_warns_about_class_weights_if_it_reorders_a_full_list():
    tasks = {"a": build_task(lambda: ImageFolder(NAMES)), "b": build_task(lambda: ImageFolder(NAMES[::-1]))}
    history = foedus.simulate(tasks, rounds=1, training={"epochs": 1}, evaluation={"every": 0})
    notices = {notice.code: notice.text for notice in history.notices}
    assert "at b lists" in notices["labels_reordered"]


def test_the_person_column_is_removed_once_from_renumbered_batches():
    def build(classes):
        data = Folders(classes, held=LACKING)
        data.rows = [(index // 2, *row) for index, row in enumerate(data.rows)]
        return build_task(lambda: data, person=0, labels=NAMES)

    site, reference = build(LACKING), replace(build(NAMES), labels=())
    model = site.initial(0)
    expected = list(reference.evaluate_people(model))
    assert len(expected) == 20
    assert list(site.evaluate_people(model)) == expected
