"""A batch that is gathered at once holds the same examples as batches of one."""

import numpy as np
import pytest
import torch
from foedus import split_records
from foedus.client_sdk.data.people.columns import CollateWithoutPerson
from foedus.client_sdk.dpsgd.loading.sampling import micro_batches
from foedus.client_sdk.dpsgd.loading.stacking import gather_batch, gather_examples
from foedus.client_sdk.training.class_numbers import RenumberingCollate
from foedus.client_sdk.training.loading import CPU, Batches
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset, default_collate

X, Y = torch.arange(600.0).view(100, 2, 3), torch.arange(100) % 3
ROWS, SAMPLE = TensorDataset(X, Y), np.array([7, 0, 3, 5, 1])
RENUMBER = RenumberingCollate(default_collate, (2, 0, 1))


class Named(TensorDataset):
    classes = ("b", "c", "a")


class Centred(TensorDataset):
    def __getitem__(self, index):
        return X[index] - X[index].mean(), Y[index]


class Shifted(Subset):
    def __getitem__(self, index):
        return self.dataset[index + 1]

    def __getitems__(self, indices):
        raise AssertionError("this may mix examples")


def load_and_compare(dataset, collate=default_collate):
    """Compare each loaded example with a DataLoader's batch of one, and return the indices that failed."""
    parts = list(micro_batches(Batches(dataset, 4, collate, CPU), SAMPLE, 8, b"secret", 0))
    assert sorted(index for part in parts for index in part.members) == sorted(SAMPLE)
    for part in parts:
        for row, index in enumerate(part.members[: part.size]):
            (alone,) = DataLoader([dataset[index]], collate_fn=collate)
            torch.testing.assert_close([column[row : row + 1] for column in part.batch], alone, rtol=0, atol=0)
    return [part.members[0] for part in parts if part.error]


@pytest.mark.parametrize(
    ("dataset", "collate"),
    [
        (Subset(Subset(ROWS, range(99, 0, -2)), [4, 4, 9, 1, 0, 30, 2, 4]), default_collate),
        (Subset(Subset(ROWS, torch.arange(5, 50)), np.arange(40)[::-1]), default_collate),
        (ConcatDataset([Subset(ROWS, [9, 8]), Subset(ROWS, []), TensorDataset(-X[:3], Y[:3]), ROWS]), default_collate),
        (Named(X, Y), RENUMBER),
        (TensorDataset(Y + 9, X, Y), RenumberingCollate(CollateWithoutPerson(default_collate, 0), (1, 2, 0))),
    ],
)
def test_tensors_are_gathered_through_wrappers(dataset, collate):
    assert gather_batch(Batches(dataset, 4, collate, CPU), SAMPLE) is not None
    assert load_and_compare(dataset, collate) == []


def test_only_plain_lists_are_read_without_seeds():
    class Augmented(list):
        def __getitem__(self, index):
            return torch.rand(2, 3), 0

    rows = list(zip(X, Y, strict=True))
    for dataset in (rows, Subset(Subset(tuple(rows), range(99, 0, -2)), np.arange(40)[::-1])):
        assert gather_examples(dataset, SAMPLE) is not None
        assert load_and_compare(dataset) == []
    assert gather_examples(Augmented(rows), SAMPLE) is None
    assert gather_examples(Shifted(rows, range(50)), SAMPLE) is None
    assert load_and_compare(Subset(rows, [0, 1, 2, 100, 4, 5, 6, 7])) == [3]


def test_a_batch_of_split_records_is_gathered_as_a_copy():
    training, _ = split_records(ROWS, [0.8, 0.2])
    gather_batch(Batches(training, 4, default_collate, CPU), SAMPLE)[0].fill_(-1)
    assert X.min() == 0


@pytest.mark.parametrize(
    ("dataset", "collate"),
    [
        (Subset(Centred(X, Y), range(50)), default_collate),
        (Shifted(ROWS, range(50)), default_collate),
        (ConcatDataset([TensorDataset(X[:2].double(), Y[:2]), ROWS]), default_collate),
        (ConcatDataset([TensorDataset(X[:2, :1], Y[:2]), ROWS]), default_collate),
        (Subset(ConcatDataset([ROWS, TensorDataset(-X, Y)]), range(-4, 4)), default_collate),
        (ROWS, RenumberingCollate(lambda rows: [one.flip(0) for one in default_collate(rows)], (2, 0, 1))),
    ],
)
def test_custom_code_and_unequal_examples_do_not_affect_other_examples(dataset, collate):
    assert load_and_compare(dataset, collate) == []


@pytest.mark.parametrize("row", [100, 2.5, None])
def test_an_invalid_index_fails_only_its_example(row):
    failed = load_and_compare(Subset(ROWS, [0, 1, 2, row, 4, 5, 6, 7]))
    assert failed == [3] * (row is not None)  # None adds a dimension


def test_a_target_that_cannot_be_renumbered_fails_only_its_example():
    assert load_and_compare(TensorDataset(X, Y.float().index_fill(0, torch.tensor(3), 0.5)), RENUMBER) == [3]
