"""Person IDs are found in any kind of dataset, and spellings of one ID are one person."""

import logging
import uuid
from dataclasses import dataclass
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.data.people.cache import PeopleCache
from foedus.client_sdk.data.people.identifiers import group_by_person
from foedus.client_sdk.losses import ClassificationLoss
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, SubsetRandomSampler, TensorDataset

IDS = [7, 8, 7, 9, 8, 7]
X, Y = torch.arange(12.0).reshape(6, 2), torch.tensor([0, 1, 0, 1, 1, 0])
JOB = TrainingJob(
    run="r",
    round=1,
    site="s",
    seed=0,
    training=LocalTraining(epochs=2, batch_size=2),
    privacy=ExamplePrivacy(noise_multiplier=1.0),
)


class Scans(Dataset):
    def __init__(self, ids):
        self.patient, self.reads = ids, 0

    def __len__(self):
        return len(self.patient)

    def __getitem__(self, index):
        self.reads += 1
        return X[index], Y[index]


@dataclass
class Visit:
    patient: str


def find_people(examples, person):
    return PeopleCache().find(examples, person, lambda: None)


def groups(people):
    return [examples.tolist() for examples in people.examples]


def test_spellings_of_an_id_are_one_person():
    seven = [7, 7.0, "7", " 007\u200b", "7.0", b"7", np.int8(7), np.float32(7), torch.tensor([7]), Decimal("7.00"), [7]]
    key = uuid.UUID(int=10**30)
    others = ["ab  1", "AB 1", ("a", 1), ["A", torch.tensor(1.0)], key, str(key), 70, 7.5, 2**60, 2**60 + 1]
    assert groups(group_by_person(seven + others)) == [
        list(range(11)),
        *([11, 12], [13, 14], [15, 16], [17], [18], [19], [20]),
    ]


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        *((value, "missing") for value in (None, np.nan, " ", "NaN", "n/a", pd.NA, pd.NaT, ("secret", None), ())),
        (torch.tensor(float("nan")), "missing"),
        (torch.tensor(123456789.0), "rounded"),
        (1e17, "rounded"),
        ("1.23457E+11", "rounded"),
        (Visit("secret"), "is a Visit"),
    ],
)
def test_invalid_id_is_refused_without_quoting_any(value, problem):
    with pytest.raises(ConfigError, match=problem) as raised:
        group_by_person(["secret", value])
    assert "index 1" in raised.value.hint
    assert "secret" not in f"{raised.value} {raised.value.hint}"


@pytest.mark.parametrize(
    ("data", "person"),
    [
        (TensorDataset(X, Y, torch.tensor(IDS)), 2),
        (list(zip(X, Y, map(str, IDS), strict=True)), -1),
        ([{"x": x, "patient": one} for x, one in zip(X, IDS, strict=True)], "patient"),
        ([Visit(f"p{one}") for one in IDS], "patient"),
        ([f"scans/p{one}_{n}.png" for n, one in enumerate(IDS)], lambda path: path.split("_")[0]),
        (Scans(pd.Series(IDS, index=range(6, 0, -1))), "patient"),
    ],
)
def test_ids_follow_subsets_and_concatenation(data, person):
    assert groups(find_people(data, person)) == [[0, 2, 5], [1, 4], [3]]
    mixed = ConcatDataset([Subset(Subset(data, [5, 4, 3]), torch.tensor([2, 0])), Subset(data, [0, 1])])
    assert groups(find_people(mixed, person)) == [[0], [1, 2], [3]]


def test_a_column_of_the_dataset_loads_no_example():
    scans = Scans(np.array(IDS))
    assert len(find_people(Subset(scans, [0, 2]) + Scans([" 7", "9"]), "patient")) == 2
    assert scans.reads == 0


def test_wrong_column_or_function_is_refused_without_its_message():
    for person in ("id", 3, lambda visit: int(visit.patient)):
        with pytest.raises(ConfigError, match="has no person ID") as raised:
            find_people([Visit("secret")], person)
        assert "secret" not in f"{raised.value} {raised.value.hint}"
        assert raised.value.__suppress_context__


def test_example_that_cannot_be_loaded_belongs_to_nobody(caplog):
    class Broken(list):
        def __getitem__(self, index):
            if index == 2:
                raise OSError("secret.png")
            return super().__getitem__(index)

    assert groups(find_people(Broken((one,) for one in IDS), 0)) == [[0, 5], [1, 4], [3]]
    assert [record.fields for record in caplog.records] == [{"index": 2, "raised": "OSError"}]


@pytest.mark.parametrize(
    "wrap",
    [
        lambda rows: rows,
        lambda rows: DataLoader(rows, shuffle=True),
        lambda rows: DataLoader([*rows, (X[0], "other", Y[0])], sampler=SubsetRandomSampler(range(6))),
    ],
)
def test_private_training_counts_people_and_the_model_sees_no_id(wrap, caplog):
    caplog.set_level(logging.INFO, logger="foedus")
    rows = [(x, f"secret{one}", y) for x, one, y in zip(X, IDS, Y, strict=True)]
    task = TorchTask(
        name="t",
        model=lambda: nn.Linear(2, 2),
        loss=ClassificationLoss(),
        train_data=lambda: wrap(rows),
        test_data=lambda: rows,
        person=1,
    )
    terms, start = task.private_terms(JOB), task.initial(0)
    assert (terms.unit, terms.num_examples, terms.sampling_probability, terms.steps) == ("person", 3, 2 / 3, 4)
    result = task.train_privately(start, JOB)
    assert (result.num_examples, result.num_steps) == (3, 4)
    assert task.train(start, JOB).num_examples == task.evaluate(start).num_examples == 6
    logged = str([getattr(record, "fields", record.msg) for record in caplog.records])
    assert "'graph'" in logged
    assert "secret" not in logged
