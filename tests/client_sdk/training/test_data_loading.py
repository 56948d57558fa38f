"""``DataLoader`` workers, a task's own ``DataLoader`` and sampler, and streams."""

import itertools
import multiprocessing
import os
from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.training.rng import isolated_randomness
from foedus.client_sdk.training.schedule import step_seed
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, Subset, default_collate
from training_loop import (
    OpenedInWorkers,
    Records,
    Stream,
    collate_with_pid,
    make_job,
    make_task,
    open_in_worker,
    reference,
    train_with_interruption,
    update_error,
)

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

RECEIVED = make_task().initial(0)
PRIVACY = ExamplePrivacy(noise_multiplier=1.0)
IN_ORDER = [list(range(start, min(start + 16, 50))) for start in range(0, 50, 16)]


def train(job=None, **fields):
    return make_task(**fields).train(RECEIVED, job or make_job(batch_size=16))


def seen_batches(data, job):
    """Train on the examples 0, 1, ... of ``data``, and return the result with the examples of each step."""
    seen = []

    def loss(model, batch):
        seen.append(batch.tolist())
        return model(torch.ones(8)).sum()

    return train(job, train_data=lambda: data, loss=loss), seen


class Numbers(torch_data.IterableDataset):
    def __init__(self, count=None):
        self.count = count

    def __iter__(self):
        return itertools.islice(itertools.count(), self.count)


def weighted():
    sampler = torch_data.WeightedRandomSampler(torch.arange(50.0), 40, generator=torch.Generator())
    return DataLoader(Records(noise=0.1), sampler=sampler)


RANDOM_DATA = {"dataset": lambda: Records(noise=0.1), "stream": lambda: Stream(noise=0.1), "sampler": weighted}


@pytest.mark.slow
@pytest.mark.sample("None-dataset")
@pytest.mark.parametrize("kind", RANDOM_DATA)
@pytest.mark.parametrize("micro_batch_size", [None, 5])
def test_results_depend_on_neither_workers_nor_interruptions(kind, micro_batch_size, tmp_path):
    task = make_task(dropout=0.3, train_data=RANDOM_DATA[kind], micro_batch_size=micro_batch_size)
    job = make_job(round=2, batch_size=16, optimizer="adamw")
    expected = task.train(RECEIVED, job)
    for found in (
        replace(task, num_workers=1).train(RECEIVED, job),
        train_with_interruption(replace(task, num_workers=2), RECEIVED, job, tmp_path),
    ):
        np.testing.assert_array_equal(found.model.trainable_D, expected.model.trainable_D)
        assert (found.metrics, found.num_examples) == (expected.metrics, expected.num_examples)
    assert not multiprocessing.active_children()


def test_dropout_continues_the_random_stream_of_loading():
    """Each step is seeded once, so that a resumed run repeats its draws."""
    task, job = make_task(dropout=0.3, train_data=lambda: Records(noise=0.1)), make_job(steps=1, batch_size=50)
    module, data = task.fresh(), task.train_data()
    with isolated_randomness(step_seed(job.seed, 0), torch.device("cpu")):
        order = np.random.default_rng([job.seed, 0]).permutation(50)
        expected = task.loss(module, default_collate([data[index] for index in order])).item()
    assert task.train(RECEIVED, job).metrics["loss"] == expected


@pytest.mark.slow
@pytest.mark.parametrize("data", [Records, lambda: Records(noise=0.1), lambda: Stream(noise=0.1)])
def test_evaluation_does_not_depend_on_workers(data):
    def metrics(model, batches):
        return {"mean": torch.cat([model(x) for x, _ in batches]).mean()}

    task = make_task(test_data=data, metrics=metrics, evaluation_batch_size=16)
    assert replace(task, num_workers=2).evaluate(RECEIVED) == task.evaluate(RECEIVED)
    assert task.evaluate(RECEIVED).num_examples == 50


@pytest.mark.slow
@pytest.mark.parametrize("context", ["fork", "spawn"])
def test_a_loaders_workers_and_collate_function_are_used(context):
    options = {"collate_fn": collate_with_pid, "worker_init_fn": open_in_worker, "multiprocessing_context": context}
    loader, pids, inner = DataLoader(OpenedInWorkers(), 4, num_workers=2, **options), set(), make_task().loss
    task = make_task(train_data=lambda: loader, loss=lambda model, batch: pids.add(batch[2]) or inner(model, batch))
    assert task.train(RECEIVED, make_job()).num_steps == 6
    assert len(pids - {os.getpid()}) == len(pids) == 2


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
def test_an_error_in_a_worker_keeps_its_type_and_message(stream):
    class Broken(Records):
        def __getitem__(self, index):
            if index == 20:
                raise UnicodeDecodeError("utf-8", b"\xff", 0, 1, "a broken file")
            return super().__getitem__(index)

    class BrokenStream(Stream):
        def __len__(self):
            return 50

    data = BrokenStream()
    data.records = Broken()
    with pytest.raises(UnicodeDecodeError, match="a broken file") as caught:
        train(train_data=lambda: data if stream else data.records, num_workers=2)
    assert stream or caught.value.__notes__ == ["while reading the example at index 20"]
    assert not multiprocessing.active_children()


def test_a_shuffling_loader_equals_its_dataset_with_the_plans_batch_size(caplog):
    found = train(train_data=lambda: DataLoader(Records(), batch_size=7, shuffle=True))
    np.testing.assert_array_equal(found.model.trainable_D, train().model.trainable_D)
    assert "16 replaces the DataLoader's 7" in caplog.records[0].fields["reason"]


@pytest.mark.parametrize(
    "data",
    [
        Stream,
        lambda: DataLoader(Stream(), 4),
        lambda: DataLoader(Records(), 4),
        lambda: DataLoader(Records(), batch_sampler=IN_ORDER),
        lambda: DataLoader(Records(), batch_size=None, sampler=IN_ORDER),
    ],
)
@pytest.mark.parametrize("micro_batch_size", [None, 5])
def test_ordered_data_matches_a_plain_loop(data, micro_batch_size):
    job = make_job(epochs=2, batch_size=16)
    result = train(job, train_data=data, micro_batch_size=micro_batch_size)
    assert (result.num_examples, result.num_steps) == (50, 8)
    assert update_error(result.model, reference(make_task(), RECEIVED, job, IN_ORDER * 2), RECEIVED) < 1e-4


def test_a_weighted_sampler_decides_the_examples_and_adds_no_weight():
    sampler = torch_data.WeightedRandomSampler([0, 1, 0, 9], 100)
    result, seen = seen_batches(DataLoader(range(4), sampler=sampler), make_job(epochs=2, batch_size=50))
    assert set(np.ravel(seen)) == {1, 3}
    assert 0.8 < np.mean(np.ravel(seen) == 3) < 0.98
    assert seen[:2] != seen[2:]
    assert (result.num_steps, result.num_examples) == (4, 4)


def test_a_subset_sampler_limits_training_also_under_dp_sgd():
    loader = DataLoader(range(10), sampler=torch_data.SubsetRandomSampler([2, 5, 7]))
    result, seen = seen_batches(loader, make_job(epochs=1, batch_size=4))
    assert (sorted(*seen), result.num_examples) == ([2, 5, 7], 3)
    task = make_task(train_data=lambda: loader, loss=lambda model, _batch: model(torch.ones(8)).sum())
    assert task.private_terms(replace(make_job(), privacy=PRIVACY)).num_examples == 3


@pytest.mark.parametrize(("count", "expected"), [(10, [[0, 1, 2, 3], [4, 5, 6, 7]]), (3, [[0, 1, 2]])])
def test_drop_last_keeps_a_small_sites_only_batch(count, expected):
    assert seen_batches(DataLoader(range(count), 2, drop_last=True), make_job(epochs=1, batch_size=4))[1] == expected


@pytest.mark.parametrize(
    ("data", "expected"),
    [(Numbers(), [[8, 9], [10, 11]]), (Numbers(9), [[8], [0, 1]]), (DataLoader(range(9)), [[8], [0, 1]])],
)
def test_a_round_of_steps_continues_where_the_last_one_ended(data, expected):
    assert seen_batches(data, make_job(round=3, steps=2, batch_size=2))[1] == expected


def test_an_empty_stream_gives_no_update_and_no_metrics():
    task = make_task(train_data=lambda: Numbers(0), test_data=lambda: Numbers(0))
    assert task.train(RECEIVED, make_job()).num_examples == task.evaluate(RECEIVED).num_examples == 0


def test_data_that_can_be_read_only_once_is_refused():
    class Once(Numbers):
        stored = iter(range(5))

        def __iter__(self):
            return self.stored

    for data, message in ((Once(), "when it was read again"), (iter([1]), "only once"), (object(), "no length")):
        with pytest.raises(ConfigError, match=message):
            seen_batches(data, make_job())


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (Stream, "random access"),
        (weighted, "WeightedRandomSampler"),
        (lambda: DataLoader(Records(), sampler=torch_data.SubsetRandomSampler([1, 1])), "SubsetRandomSampler"),
        (lambda: DataLoader(Records(), sampler=torch_data.RandomSampler(range(50), True)), "RandomSampler"),
        (lambda: DataLoader(Records(), batch_sampler=IN_ORDER), "Poisson"),
    ],
)
def test_dp_sgd_refuses_other_sampling_before_the_ledger_is_charged(data, message):
    with pytest.raises(ConfigError, match=message):
        make_task(train_data=data).private_terms(replace(make_job(), privacy=PRIVACY))


class ReadTogether(Records):
    calls = 0

    def __getitem__(self, index):
        return super().__getitem__(index)

    def __getitems__(self, indices):
        self.calls += 1
        return [Records.__getitem__(self, index) for index in indices]


def test_batched_reads_are_used_except_under_dp_sgd_or_past_an_override():
    class Overriding(ReadTogether):
        def __getitem__(self, index):
            return super().__getitem__(index)

    plain, private, overriding = ReadTogether(), ReadTogether(), Overriding()
    train(train_data=lambda: Subset(plain, range(40)))
    train(train_data=lambda: overriding)
    make_task(train_data=lambda: private).train_privately(RECEIVED, replace(make_job(steps=1), privacy=PRIVACY))
    assert (plain.calls, private.calls, overriding.calls) == (6, 0, 0)


def test_batched_reads_that_collate_are_used_only_with_their_loader():
    class Collating(Records):
        def __getitems__(self, indices):
            return self.x[indices], self.y[indices]

    for data in (Collating, lambda: DataLoader(Collating(), 16, shuffle=True, collate_fn=lambda batch: batch)):
        np.testing.assert_array_equal(train(train_data=data).model.trainable_D, train().model.trainable_D)


@pytest.mark.parametrize("data", [Stream(), DataLoader(Stream()), DataLoader(Records())])
def test_a_train_function_gets_the_data_as_it_is(data):
    result = train(train_data=lambda: data, train_function=lambda _model, given, _job: (int(given is data), {}))
    assert result.num_examples == 1


def test_evaluation_uses_a_loaders_batch_size_and_sampler_and_drops_nothing():
    def metrics(_model, batches):
        return {"largest": max(len(y) for _, y in batches)}

    loader = DataLoader(Records(), 2, sampler=[4, 4, 9], drop_last=True)
    task = make_task(test_data=lambda: loader, metrics=metrics)
    expected = make_task(test_data=lambda: Subset(Records(), [4, 4, 9])).evaluate(RECEIVED).metrics["loss"]
    assert task.evaluate(RECEIVED).metrics == {"loss": pytest.approx(expected), "largest": 2}
    assert len(list(task.evaluate_examples(RECEIVED))) == 2  # private evaluation counts each example once


@pytest.mark.parametrize("data", [Stream, lambda: DataLoader(Records(), 4, shuffle=True)])
def test_simulate_splits_loaders_and_streams(data):
    def run(data):
        return foedus.simulate(
            make_task(train_data=data, test_data=lambda: None),
            sites=3,
            rounds=1,
            training={"epochs": 1, "batch_size": 32},
        ).model.trainable_D

    np.testing.assert_allclose(run(data), run(Records), atol=1e-6)
