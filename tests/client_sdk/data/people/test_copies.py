"""Copies of a record are one privacy unit, and different patients with equal rows are not."""

from dataclasses import replace
from datetime import date
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from foedus import TorchTask, TrainingJob, simulate
from foedus.client_sdk.config.data_rules import DataRules, use_data_rules
from foedus.client_sdk.data.held_out.records import hash_record
from foedus.client_sdk.data.people.contents import hash_examples
from foedus.client_sdk.data.people.copies import CopyFinder, count_equal_rows, has_likely_copies
from foedus.client_sdk.task import no_check
from foedus.client_sdk.tasks.survey import find_equal_rows
from foedus.client_sdk.tasks.torch_dp_sgd import TaskDpSgd
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from opt_outs import PLAIN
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


def list_groups(examples, rule=None):
    found = CopyFinder()(examples, no_check, rule)
    return found and [own.tolist() for own in found.examples if len(own) > 1]


EXPECTED = [[3, *range(200, 218, 2)], [7, *range(201, 218, 2)]]


@pytest.mark.parametrize(
    "oversample",
    [
        lambda whole: Subset(whole, DRAWN),
        lambda whole: Subset(Subset(whole, range(199, -1, -1)), [-1 - index for index in DRAWN]),
        by_concatenation,
        by_selection,
        lambda whole: (lambda rows: ConcatDataset([rows, [rows[3], rows[7]] * 9]))(list(whole)),
        lambda _whole: (lambda rows: [rows[index] for index in DRAWN])([("the same", 0, []) for _ in range(200)]),
    ],
)
def test_every_way_to_oversample(oversample):
    examples = oversample(TensorDataset(X))
    assert list_groups(examples) == list_groups(examples, "patients") == EXPECTED
    assert count_equal_rows(examples, no_check) == 0


@pytest.mark.parametrize(
    "examples",
    [
        TensorDataset(X[DRAWN], Y[DRAWN]),
        Augmented(X[DRAWN], Y[DRAWN]),
        [(X[index].tolist(), object()) for index in DRAWN],
    ],
)
def test_equal_contents_are_copies_only_if_declared(examples):
    assert count_equal_rows(examples, no_check) == 18
    assert list_groups(examples) is list_groups(examples, "patients") is None
    assert list_groups(examples, "copies") == list_groups(examples, "assumed") == EXPECTED


@pytest.mark.parametrize("make", [lambda at: SimpleNamespace(x=X[at]), lambda at: date.fromordinal(1 + at)])
def test_objects_are_compared_by_their_state(make):
    assert list_groups([(make(index), 0) for index in DRAWN], "copies") == EXPECTED


@pytest.mark.parametrize("rule", [None, "patients", "copies", "assumed"])
@pytest.mark.parametrize("odd", [(torch.zeros(6), 0), (X[30], object()), (X[0], 0), None])
def test_one_record_does_not_regroup_the_others(rule, odd):
    rows = [(X[index], 0) for index in list(range(20)) * 3]
    rows += rows[:5]

    def number(examples):
        found = CopyFinder()(examples, no_check, rule)
        return found.person_N[: len(rows)].tolist()

    assert number([*rows, odd]) == number(rows)
    assert max(number(rows)) + 1 == (20 if rule in ("copies", "assumed") else 60)


def test_files_are_compared_by_name(tmp_path):
    data = pytest.importorskip("monai.data")
    for number in range(200):
        (tmp_path / f"{number}.nii").touch()
    scans = [{"image": str(tmp_path / f"{index}.nii"), "label": 0} for index in DRAWN]
    opened = []
    assert list_groups(data.Dataset(scans, opened.append)) == EXPECTED
    assert count_equal_rows(data.Dataset(scans, opened.append), no_check) == 0
    (tmp_path / "0.nii").unlink()
    assert list_groups(data.Dataset(scans, opened.append)) == EXPECTED
    assert not opened


def test_resampled_classes_and_rounded_measurements():
    rng = np.random.default_rng(0)
    measured = rng.normal([54, 26, 246, 150], [9, 3.4, 50, 23], (500, 4)).round()
    table = torch.from_numpy(np.c_[measured, rng.exponential(1, 500).round(1), rng.integers(3, size=(500, 8))])
    assert count_equal_rows(TensorDataset(table[np.r_[:200, np.repeat(np.r_[200:500], 10)]]), no_check) == 2700
    for drawn in (np.r_[rng.integers(190, size=2000), rng.integers(190, 200, size=2000)], rng.integers(10, size=99)):
        assert count_equal_rows(TensorDataset(X[drawn]), no_check) == len(drawn) - len(set(drawn))
        assert len(CopyFinder()(TensorDataset(X[drawn]), no_check, "copies")) == len(set(drawn))


def test_a_dataset_with_its_own_generator_is_read_once():
    reads, rng, find = [], np.random.default_rng(0), CopyFinder()

    class Own(Augmented):
        def __getitem__(self, index):
            reads.append(index)
            return rng.random(3)

    for _ in range(3):
        find(Own(X, Y), no_check, "assumed")
    assert len(reads) < 2 * len(X)
    with pytest.raises(ConfigError, match="cannot be found"):
        find(Own(X, Y), no_check, "copies")


def test_a_sites_answer_does_not_overrule_declared_copies():
    with use_data_rules(DataRules(equal_rows="patients")):
        assert len(make_task((), equal_rows="copies").find_units(TensorDataset(X[DRAWN]))) == 200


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
    examples = TensorDataset(torch.from_numpy(rows))
    assert list_groups(examples) is None


def test_categories_and_tokens_prompt_no_question():
    asks = [count_equal_rows(TensorDataset(torch.from_numpy(rows)), no_check) > 0 for rows in draw_equal_rows()]
    assert asks == [False, False, False, False, False, True, True, False]


RESAMPLED = np.random.default_rng(0).integers([0, 190], [190, 200], size=(2000, 2)).ravel()


@pytest.mark.parametrize("drawn", [[*range(200), 0], DRAWN, [*range(200), *[*range(10)] * 18], RESAMPLED])
def test_double_entries_and_oversampling_look_like_copies(drawn):
    assert has_likely_copies(TensorDataset(X[drawn], Y[drawn]), no_check)


@pytest.mark.parametrize("num_imputed", [60, 800])
@pytest.mark.parametrize("risk", [0, 0.03, 0.5])
@pytest.mark.parametrize("known", ["nothing", "sex", "age"])
def test_imputed_values_do_not_look_like_copies(num_imputed, risk, known):
    rng = np.random.default_rng(0)
    values = np.c_[rng.normal(size=(2000, 8)), rng.integers({"nothing": 1, "sex": 2, "age": 60}[known], size=2000)]
    values[:num_imputed, :8] = values[:, :8].mean(0)
    examples = TensorDataset(torch.from_numpy(values), torch.from_numpy(rng.random(2000) < risk))
    assert count_equal_rows(examples, no_check)
    assert not has_likely_copies(examples, no_check)


def test_an_embedding_that_patients_with_different_outcomes_share_does_not_look_like_copies():
    rng = np.random.default_rng(0)
    examples = TensorDataset(X[rng.integers(100, size=3000)], torch.from_numpy(rng.random(3000) < 0.03))
    assert not has_likely_copies(examples, no_check)


def test_a_changed_dataset_is_read_again():
    find = CopyFinder()
    assert find(TensorDataset(torch.randn(218, 6), Y[DRAWN]), no_check, "copies") is None
    assert len(find(TensorDataset(X[DRAWN], Y[DRAWN]), no_check, "copies")) == 200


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
    method = TaskDpSgd(task).build(terms, job, task.fresh(), data, task.find_units(data.examples))
    expected = -0.1 * torch.nn.functional.normalize(X).sum(0)
    torch.testing.assert_close(method.sum_first_step()["weight"][0], expected, atol=1e-4, rtol=1e-4)
    assert task.train_privately(task.initial(0), job).num_examples == 200


def test_private_evaluation_reads_a_record_once():
    task = make_task(Subset(TensorDataset(X), DRAWN))
    assert len(list(task.evaluate_examples(task.initial(0)))) == 200


@pytest.mark.parametrize(("answer", "num_units"), [(None, 218), ("patients", 218), ("copies", 200)])
def test_a_simulation_counts_equal_rows_as_patients_and_says_so(answer, num_units):
    task = make_task(TensorDataset(X[DRAWN]), equal_rows=answer, examples_at_once=256)
    privacy = {"unit": "example", "noise_multiplier": 1.0}
    history = simulate({"a": task}, PLAIN, rounds=1, training={"steps": 1}, privacy=privacy, evaluation={"every": 0})
    assert ("equal_rows" in [one.code for one in history.notices]) == (answer is None)
    assert len(list(task.evaluate_examples(history.model))) == num_units


@pytest.mark.parametrize("width", [6, 600])
def test_equal_rows_in_two_parts_of_a_table_overlap_only_as_copies(width):
    table = TensorDataset(X.repeat(1, width // 6)[[*range(200), 0]])
    parts = {"train_data": lambda: Subset(table, range(150)), "test_data": lambda: Subset(table, range(150, 201))}
    task = replace(make_task(()), **parts)
    assert find_equal_rows(task) == (1, True)
    assert replace(task, equal_rows="patients").fingerprint_split(no_check)
    assert not replace(task, equal_rows="copies").fingerprint_split(no_check)


def test_another_answer_is_refused():
    with pytest.raises(ConfigError, match="equal_rows = True, expected one of"):
        make_task((), equal_rows=True)


def test_a_table_that_was_hashed_before_shows_each_change():
    features = torch.arange(12.0).reshape(4, 3)
    labels = torch.zeros(4)
    hash_examples(TensorDataset(features, labels), no_check)
    labels[2] = 1
    for examples in (TensorDataset(features, labels), TensorDataset(features), TensorDataset(features.view(2, 6))):
        assert hash_examples(examples, no_check).tobytes() == b"".join(map(hash_record, examples))


@pytest.mark.parametrize("unreadable", [0, 1])
def test_copies_are_found_in_a_list_that_loads_its_items_although_one_is_unreadable(unreadable):
    class Scans(list):
        def __getitem__(self, index):
            if index == unreadable:
                raise OSError("unreadable")
            return X[super().__getitem__(index)], 0

    records = CopyFinder()(Scans([0, 1, 2, 3, 2]), no_check)
    assert sorted(map(list, records.examples)) == [[0], [1], [2, 4], [3]]
