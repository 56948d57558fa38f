"""Copies of a record are one privacy unit, and different patients with equal rows are not."""

import numpy as np
import pytest
import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.held_out.records import hash_record
from foedus.client_sdk.people.contents import hash_examples
from foedus.client_sdk.people.copies import CopyFinder
from foedus.client_sdk.task import no_check
from foedus.plan import ExamplePrivacy, LocalTraining
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

RNG = torch.Generator().manual_seed(0)
X, Y = torch.randn(200, 6, generator=RNG), torch.arange(200) % 2
DRAWN = [*range(200), *[3, 7] * 9]


class Augmented(Dataset):
    def __init__(self, x, y):
        self.x, self.y = x, y

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        if index == 50:
            raise OSError("unreadable")
        return {"x": self.x[index] + torch.randn(6) + np.random.rand(), "y": int(self.y[index])}


def by_concatenation(whole):
    return ConcatDataset([whole, *[Subset(whole, torch.tensor([3, 7]))] * 9])


def by_selection(_whole):
    datasets = pytest.importorskip("datasets")
    return datasets.Dataset.from_dict({"text": ["the same"] * 200}).select(DRAWN)


def list_groups(examples):
    found = CopyFinder()(examples, no_check)
    return found and [own.tolist() for own in found.examples if len(own) > 1]


EXPECTED = [[3, *range(200, 218, 2)], [7, *range(201, 218, 2)]]


@pytest.mark.parametrize(
    "oversample",
    [
        lambda whole: Subset(whole, DRAWN),
        lambda whole: Subset(Subset(whole, range(199, -1, -1)), [-1 - index for index in DRAWN]),
        by_concatenation,
        by_selection,
        lambda _whole: (lambda rows: [rows[index] for index in DRAWN])([("the same", 0, []) for _ in range(200)]),
        lambda _whole: TensorDataset(X[DRAWN], Y[DRAWN]),
        lambda _whole: Augmented(X[DRAWN], Y[DRAWN]),
        lambda _whole: [(X[index].tolist(), object()) for index in DRAWN],
    ],
)
def test_every_way_to_oversample(oversample):
    assert list_groups(oversample(TensorDataset(torch.zeros(200, 1)))) == EXPECTED


def test_files_are_compared_by_name(tmp_path):
    data = pytest.importorskip("monai.data")
    for number in range(200):
        (tmp_path / f"{number}.nii").touch()
    scans = [{"image": str(tmp_path / f"{index}.nii"), "label": 0} for index in DRAWN]
    opened = []
    assert list_groups(data.Dataset(scans, opened.append)) == EXPECTED
    assert len(opened) <= 64


def test_resampled_classes_and_rounded_measurements():
    rng = np.random.default_rng(0)
    measured = rng.normal([54, 26, 246, 150], [9, 3.4, 50, 23], (500, 4)).round()
    table = torch.from_numpy(np.c_[measured, rng.exponential(1, 500).round(1), rng.integers(3, size=(500, 8))])
    assert len(list_groups(TensorDataset(table[np.r_[:200, np.repeat(np.r_[200:500], 10)]]))) >= 297
    drawn = np.r_[rng.integers(160, size=160), rng.integers(160, 200, size=160)]
    assert len(CopyFinder()(TensorDataset(X[drawn]), no_check)) == len(set(drawn))


def test_a_dataset_with_its_own_generator_is_read_once():
    reads, rng, find = [], np.random.default_rng(0), CopyFinder()

    class Own(Augmented):
        def __getitem__(self, index):
            reads.append(index)
            return rng.random(3)

    for _ in range(3):
        find(Own(X, Y), no_check)
    assert len(reads) < 2 * len(X)


def draw_equal_rows():
    rng = np.random.default_rng(0)
    binary = (rng.random((3000, 20)) < 0.1).astype(np.float32)
    yield binary
    yield (binary - binary.mean(0)) / binary.std(0)
    yield (rng.random((3000, 1000)) < 0.001).astype(np.float32)  # rare codes
    yield np.c_[rng.integers(30, 90, 3000), binary[:, :3]]  # age
    age = rng.integers(30, 90, 3000)
    yield np.c_[age, age**2, np.log(age), 2020 - age, binary[:, :5]]
    yield rng.normal(size=(100, 64))[rng.integers(100, size=3000)]  # an embedding of the diagnosis
    yield np.r_[rng.normal(size=(2000, 8)), np.zeros((1000, 8))]  # all values imputed
    yield np.r_[rng.integers(30000, size=(2000, 64)), np.tile(np.arange(64), (1000, 1))]  # a standard report


@pytest.mark.parametrize("rows", list(draw_equal_rows()))
def test_different_patients_with_equal_rows_keep_their_weight(rows):
    assert len(np.unique(rows, axis=0)) < 2500
    assert list_groups(TensorDataset(torch.from_numpy(rows))) is None


def test_a_changed_dataset_is_read_again():
    find = CopyFinder()
    assert find(TensorDataset(torch.randn(218, 6), Y[DRAWN]), no_check) is None
    assert len(find(TensorDataset(X[DRAWN], Y[DRAWN]), no_check)) == 200


def test_tensors_are_hashed_like_single_examples():
    examples = Subset(TensorDataset(X.double().reshape(200, 2, 3).mT, Y, Y > 0), [5, 2, -1])
    assert hash_examples(examples, no_check).tobytes() == b"".join(hash_record(examples[at]) for at in range(3))


def make_task(examples, **options):
    def build():
        model = torch.nn.Linear(6, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def losses(model, batch):
        return -model(batch[0])[:, 0]

    return TorchTask(
        name="sum",
        model=build,
        loss=lambda model, batch: losses(model, batch).mean(),
        train_data=lambda: examples,
        test_data=lambda: examples,
        **options | {"example_losses": losses if options.get("examples_at_once") else None},
    )


@pytest.mark.parametrize("at_once", [None, 16])
def test_dp_sgd_clips_a_record_with_its_copies(at_once):
    task = make_task(Subset(TensorDataset(X), DRAWN), examples_at_once=at_once)
    training = LocalTraining(steps=1, batch_size=4096, learning_rate=1.0)
    privacy = ExamplePrivacy(unit="example", noise_multiplier=1.0, clip_norm=0.1)
    job = TrainingJob(run="r", round=1, site="a", training=training, seed=0, privacy=privacy)
    terms = task.private_terms(job)
    assert (terms.num_examples, terms.unit) == (200, "example")
    data = task.training_batches(job, torch.device("cpu"), private=True)
    method = task._build_dp_sgd(terms, job, task.fresh(), data, task.find_units(data.examples))
    expected = -0.1 * torch.nn.functional.normalize(X).sum(0)
    torch.testing.assert_close(method.sum_first_step()["weight"][0], expected, atol=1e-4, rtol=1e-4)
    assert task.train_privately(task.initial(0), job).num_examples == 200


def test_private_evaluation_reads_a_record_once():
    task = make_task(Subset(TensorDataset(X), DRAWN))
    assert len(list(task.evaluate_examples(task.initial(0)))) == 200
