"""Programs that align their targets themselves, and programs that do not. The reference is a step of plain PyTorch."""

from dataclasses import replace
from types import SimpleNamespace

import foedus
import numpy as np
import pytest
import torch
from class_folders import NAMES, Folders, ImageFolder, build_task
from foedus.client_sdk.config.data_rules import DataNotes
from foedus.client_sdk.losses import BinaryLoss
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.class_notes import describe_numbering
from foedus.client_sdk.training.class_numbering import (
    DeclaredNames,
    StoredNames,
    TaskClasses,
    compare_classes,
    read_classes,
)
from foedus.core.class_names import use_labels
from foedus.errors import ConfigError
from foedus.plan import LocalTraining
from torch import nn
from torch.nn.functional import cross_entropy, one_hot
from torch.utils.data import ConcatDataset, DataLoader, Subset, default_collate

LACKING = ("atypical", "malignant")
ROTATED = NAMES[1:] + NAMES[:1]
JOB = TrainingJob(run="r", round=1, site="s", training=LocalTraining(steps=1, batch_size=200, learning_rate=1), seed=1)


def build_folder_task(how, own):
    lookup = torch.tensor([NAMES.index(name) for name in own])

    def align(example):
        return example[0], lookup[example[1]]

    def collate(examples):
        return align(default_collate(examples))

    class Wrapper(torch.utils.data.Dataset):
        def __init__(self, base):
            self.base = base

        def __len__(self):
            return len(self.base)

        def __getitem__(self, index):
            return align(self.base[index])

    class Batched(Subset):
        def __getitems__(self, indices):
            return [align(example) for example in super().__getitems__(indices)]

    class Aligned(Batched):
        def __getitem__(self, index):
            return align(super().__getitem__(index))

    data = ImageFolder(own)
    options = {}
    match how:
        case "target_transform":
            data.target_transform = lambda target: lookup[target]
        case "samples":
            data.samples = [(path, int(lookup[target])) for path, target in data.samples]
        case "targets":
            data = Cifar(own, lookup)
        case "Wrapper":
            data = Wrapper(data)
        case "Batched":
            data = Batched(data, range(len(data)))
        case "Aligned":
            data = Aligned(data, range(len(data)))
        case "collate":
            options["collate"] = collate
        case "collate function":
            data = DataLoader(data, 8, collate_fn=collate)
        case "loss":
            options["loss"] = lambda model, batch: cross_entropy(model(batch[0]), lookup[batch[1]])
    return build_task(lambda: data, **options)


class Cifar(torch.utils.data.Dataset):
    """A stand-in for a torchvision dataset that reads from ``targets``, which the program has edited."""

    __module__ = "torchvision.datasets.cifar"

    def __init__(self, own, lookup):
        self.class_to_idx = Folders(own).class_to_idx
        self.data, targets = default_collate(Folders(own).rows)
        self.targets = lookup[targets]

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        return self.data[index], self.targets[index]


def build_column(own):
    datasets = pytest.importorskip("datasets")
    inputs, targets = default_collate(Folders(own).rows)
    rows = datasets.Dataset.from_dict({"x": inputs.tolist(), "label": targets.tolist()})
    return rows.cast_column("label", datasets.ClassLabel(names=list(own)))


def column_loss(model, batch):
    return cross_entropy(model(batch["x"]), batch["label"])


def build_column_task(how, own):
    lookup = torch.tensor([NAMES.index(name) for name in own])
    rows = build_column(own)

    def transform(batch):
        return {"x": torch.tensor(batch["x"]), "label": lookup[batch["label"]]}

    match how:
        case "map":
            rows = rows.map(lambda row: {"label": int(lookup[row["label"]])}).with_format("torch")
        case "with_transform":
            rows = rows.with_transform(transform)
        case "set_transform":
            rows.set_transform(transform)
        case "mapping":
            rows = rows.align_labels_with_mapping(Folders(NAMES).class_to_idx, "label").with_format("torch")
        case "unaligned":
            rows = rows.with_format("torch")
    indices = range(len(rows))
    return build_task(lambda: DataLoader(Subset(rows.select(indices), indices), 8), loss=column_loss, metrics=None)


def review(task, labels=NAMES):
    with use_labels(labels):
        classes = read_classes(task, probe=True)
    return compare_classes(labels, classes).status, describe_numbering(labels, classes)


def assert_trains_like_pytorch(task, own):
    assert review(task)[0] != "conflict"
    initial = task.initial(0).with_labels(NAMES)
    weight, bias = (torch.tensor(array, requires_grad=True) for array in initial.arrays().values())
    inputs, targets = default_collate(Folders(NAMES, held=own).rows)
    cross_entropy(inputs @ weight.T + bias, targets).backward()
    trained, _ = task.train(initial, JOB).model.arrays().values()
    np.testing.assert_allclose(trained, (weight - weight.grad).detach(), atol=1e-5)


def assert_asks(task, own, cause, answer):
    status, notes = review(task)
    (question,) = notes.questions
    assert (status, notes.facts) == ("conflict", ())
    assert cause in question
    assert f"renumber_targets={answer}" in question
    with pytest.raises(ConfigError, match=cause):
        task.train(task.initial(0).with_labels(NAMES), JOB)
    answered = replace(task, renumber_targets=answer)
    assert review(answered)[1].questions == ()
    assert_trains_like_pytorch(answered, own)


FOLDER_PROGRAMS = (
    *("target_transform", "samples", "targets", "Wrapper", "Batched", "Aligned"),
    *("collate", "collate function", "loss"),
)


@pytest.mark.parametrize("own", [LACKING, ROTATED])
@pytest.mark.parametrize("how", FOLDER_PROGRAMS)
def test_aligned_folders_are_not_renumbered_again(how, own):
    assert_asks(build_folder_task(how, own), own, how, False)
    assert review(build_folder_task(how, NAMES)) == ("matched", DataNotes())
    assert review(build_folder_task(how, NAMES[:2])) == ("matched", DataNotes())


@pytest.mark.parametrize("how", ["map", "with_transform", "set_transform"])
def test_aligned_columns_are_not_renumbered_again(how):
    assert_asks(build_column_task(how, ROTATED), ROTATED, "ClassLabel", False)
    assert review(build_column_task(how, NAMES)) == ("matched", DataNotes())


def test_a_column_whose_names_were_aligned_needs_no_answer():
    assert_trains_like_pytorch(build_column_task("mapping", ROTATED), ROTATED)


def test_an_unaligned_column_is_renumbered_once_declared():
    task = build_column_task("unaligned", LACKING)
    assert_asks(task, LACKING, "ClassLabel", True)
    assert review(replace(task, renumber_targets=True))[1].facts[0].startswith("20 of 40 training records")


@pytest.mark.parametrize("data", [Folders(NAMES).rows, ImageFolder(NAMES)])
def test_a_leftover_id2label_does_not_renumber(data):
    def build_module():
        module = nn.Linear(3, 3)
        module.config = SimpleNamespace(id2label=dict(enumerate(ROTATED)))
        return module

    task = build_task(lambda: data, model=build_module)
    assert_asks(task, NAMES, "id2label", False)
    assert_trains_like_pytorch(replace(task, labels=NAMES), NAMES)


def test_a_loss_that_selects_the_sites_outputs_is_not_renumbered():
    task = build_task(lambda: ImageFolder(LACKING), loss=lambda model, b: cross_entropy(model(b[0])[:, [0, 2]], b[1]))
    assert review(task)[0] == "conflict"


@pytest.mark.parametrize(
    "loss",
    [
        lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        lambda model, batch: -(model(batch[0]).log_softmax(1) * one_hot(batch[1], 3)).sum(1).mean(),
    ],
)
def test_a_missing_folder_is_renumbered_without_a_question(loss):
    data = ImageFolder(LACKING)
    data.targets = [0] * len(data)  # ImageFolder does not read them
    loader = DataLoader(ConcatDataset([data, data]), 8, collate_fn=lambda rows: tuple(default_collate(rows)))
    task = build_task(lambda: loader, test_data=lambda: Subset(data, range(25)), loss=loss)
    facts = (
        "40 of 80 training records get the run's class numbers: malignant 1 → 2.",
        "5 of 25 held-out records get the run's class numbers: malignant 1 → 2.",
    )
    assert review(task) == ("matched", DataNotes(facts))
    assert review(replace(task, labels=NAMES), ())[1] == DataNotes(facts)
    assert review(task, ())[1] == DataNotes()
    assert_trains_like_pytorch(task, LACKING)


def test_a_missing_folder_is_renumbered_for_a_single_logit():
    task = build_task(lambda: ImageFolder(["malignant"]), model=lambda: nn.Linear(3, 1), loss=BinaryLoss())
    assert "malignant 0 → 1" in review(task, NAMES[1:])[1].facts[0]


def test_kept_numbers_must_be_those_of_the_run():
    task = replace(build_folder_task("loss", ROTATED), labels=NAMES, renumber_targets=False)
    assert (review(task)[0], review(task, NAMES[::-1])[0]) == ("matched", "conflict")


def test_a_simulation_raises_the_sites_question():
    tasks = {"a": build_folder_task("loss", NAMES), "b": build_folder_task("loss", ROTATED)}
    with pytest.raises(ConfigError) as caught:
        foedus.simulate(tasks, rounds=1, training={"epochs": 1})
    assert review(tasks["b"])[1].questions[0] in str(caught.value)


def test_the_description_of_many_classes_is_short():
    names = tuple(f"{number}{'x' * 500}" for number in range(1000))
    (fact,) = describe_numbering(names, TaskClasses(DeclaredNames(), (StoredNames(names[1:]),), True)).facts
    assert fact.endswith("and 991 more.")
    assert len(fact) < 500


def port_trainer(rows, folder, **options):
    transformers = pytest.importorskip("transformers")

    class Classifier(nn.Linear):
        def forward(self, x, labels):
            return {"loss": cross_entropy(super().forward(x), labels)}

    args = transformers.TrainingArguments(folder, report_to="none", use_cpu=True)
    return foedus.from_trainer(transformers.Trainer(Classifier(3, 3), args, train_dataset=rows), **options)


def port_lightning(rows, _folder, **options):
    lightning = pytest.importorskip("lightning")

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.head = nn.Linear(3, 3)

        def training_step(self, batch, _index):
            inputs, targets = batch.values() if isinstance(batch, dict) else batch
            return cross_entropy(self.head(inputs), targets)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1.0)

        def train_dataloader(self):
            return DataLoader(rows, 8)

    return foedus.from_lightning(Classifier, **options)


@pytest.mark.slow
@pytest.mark.parametrize("port", [port_trainer, port_lightning])
@pytest.mark.parametrize("answer", [False, True])
def test_a_ported_task_takes_the_same_answer(port, answer, tmp_path):
    rows = build_column(ROTATED)
    if not answer:
        rows = rows.map(lambda row: {"label": NAMES.index(ROTATED[row["label"]])})
    rows = rows.with_format("torch")
    assert review(port(rows, tmp_path))[0] == "conflict"
    task = port(rows, tmp_path, renumber_targets=answer)
    assert review(task)[1].questions == ()
    with use_labels(NAMES):
        (batch,) = task.batches(task.train_data(), 100, torch.device("cpu"))
    assert torch.equal(batch.get("labels", batch.get("label")), batch["x"].argmax(1))


@pytest.mark.slow
def test_a_lightning_module_with_a_missing_folder_is_renumbered(tmp_path):
    assert_trains_like_pytorch(port_lightning(ImageFolder(LACKING), tmp_path), LACKING)
