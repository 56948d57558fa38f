"""A data function runs once per round, or once per run, and the checks read the set that is trained on."""

from collections import Counter
from dataclasses import replace

import foedus
import pytest
import torch
from foedus.client_sdk.data.cache import get_data_scope, read_data_once
from foedus.client_sdk.task import TrainingJob
from foedus.core.parameters import use_parameters
from foedus.plan import LocalTraining
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

X = torch.randn(400, 4, generator=torch.Generator().manual_seed(1))
PRIVATE = {"target_epsilon": 8.0, "tune": "none", "clip_norm": 1.0}
JOB = TrainingJob(run="r", round=1, site="s", seed=0, training=LocalTraining(epochs=1))


def make_task(calls, train_data=lambda: TensorDataset(X[:300]), **options):
    def count(name, function):
        return lambda: calls.update([name]) or function()

    return foedus.TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(4, 1),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        train_data=count("train", train_data),
        test_data=count("test", lambda: TensorDataset(X[300:])),
        **options,
    )


def count_calls_per_round(run, **options):
    short, long = Counter(), Counter()
    run(make_task(short, **options), 2)
    run(make_task(long, **options), 5)
    return [(long[name] - short[name]) / 3 for name in ("train", "test")]


@pytest.mark.parametrize("cache_data", [False, True])
@pytest.mark.parametrize(
    "keys", [{}, {"privacy": PRIVATE}, {"algorithm": {"name": "ditto"}}, {"privacy": PRIVATE, "fleet": INSTANT_FLEET}]
)
def test_a_simulation_reads_the_data_once(keys, cache_data):
    def run(task, rounds):
        foedus.simulate({"north": task}, rounds=rounds, training={"steps": 1}, evaluation={"every": 1}, **keys)

    assert count_calls_per_round(run, cache_data=cache_data) == [0 if cache_data else 1] * 2


def test_a_function_that_augments_is_called_once_per_round():
    def run(task, rounds):
        foedus.simulate({"north": task}, rounds=rounds, training={"steps": 1})

    assert count_calls_per_round(run, train_data=lambda: TensorDataset(X[:300] + torch.randn(300, 4))) == [1, 1]


@pytest.mark.slow
def test_sites_with_dp_sgd_and_masks_read_the_data_once():
    rounds = {False: [], True: []}

    def make_site(offset, cache_data):
        def read():
            rounds[cache_data].append(get_data_scope().round)
            return TensorDataset(X[:200] + offset)

        return make_task(Counter(), read, cache_data=cache_data)

    plan = {"name": "t", "task": "t", "rounds": 3, "training": {"steps": 1}, "privacy": PRIVATE, "aggregator": "mean"}
    with foedus.local_federation({f"s{n}": make_site(n, n > 1) for n in (1, 2, 3)}) as federation:
        assert federation.client.wait(federation.client.submit(plan, make_task(Counter()))).state == "finished"
    assert [round for round in rounds[False] if round > 1] == [2, 3]
    assert set(rounds[True]) == {1}


@pytest.mark.parametrize(("cache_data", "expected"), [(False, [100, 200, 300, 300]), (True, [100, 100, 100, 300])])
def test_new_records_join_the_next_round_or_the_next_run(cache_data, expected):
    sizes, trained = [100], []

    class GrowingTask(foedus.TorchTask):
        def train(self, received, job):
            result = super().train(received, job)
            trained.append(result.num_examples)
            sizes.append(min(sizes[-1] + 100, 300))
            return result

    base = make_task(Counter())
    task = GrowingTask(
        name="t",
        model=base.model,
        loss=base.loss,
        train_data=lambda: TensorDataset(X[: sizes[-1]]),
        cache_data=cache_data,
    )
    for rounds in (3, 1):
        foedus.simulate({"north": task}, rounds=rounds, training={"steps": 1})
    assert trained == expected


def test_the_checks_read_the_set_that_is_trained_on():
    sets = iter([TensorDataset(X[:300]), TensorDataset(X)])  # the second has held-out records
    task = make_task(Counter(), lambda: next(sets))
    with read_data_once(1):
        assert task.fingerprint_split(lambda: None)
        assert len(task.training_batches(JOB, torch.device("cpu"), private=True).examples) == 300
    assert not task.fingerprint_split(lambda: None)


def test_other_parameters_select_other_data():
    task = make_task(Counter(), lambda: X[: foedus.current_parameters()["size"]], cache_data=True)
    with read_data_once():
        for size in (10, 20):
            with use_parameters({"size": size}):
                assert len(task.train_data()) == size


def test_a_custom_loop_may_exhaust_its_data():
    task = make_task(Counter(), lambda: iter(X), train_function=lambda _model, data, _job: (len(list(data)), {}))
    initial = replace(task, labels=()).initial(0)
    with read_data_once():
        assert [task.train(initial, JOB).num_examples for _ in range(2)] == [400, 400]


@pytest.mark.parametrize(
    ("keys", "size", "expected"),
    [
        ({}, 2, {2, 1}),
        ({"algorithm": "auto-schedule"}, 2, {2, 1}),
        ({"algorithm": "auto-schedule"}, 8, {7, 5}),  # BatchNorm would reject a last batch of one
        ({"training": {"epochs": 1, "batch_size": 32}}, 2, {32, 1}),
    ],
)
def test_the_batch_size_of_a_loader_applies_unless_the_plan_has_one(keys, size, expected):
    sizes = set()

    def loss(model, batch):
        if model.training:
            sizes.add(len(batch[0]))
        return model(batch[0]).square().mean()

    task = replace(make_task(Counter(), lambda: DataLoader(TensorDataset(X[:33]), size, shuffle=True)), loss=loss)
    foedus.simulate({"north": task}, rounds=2, **keys)
    assert sizes == expected


def test_no_message_names_a_batch_size_that_the_plan_lacks(caplog):
    task = make_task(Counter(), lambda: DataLoader(TensorDataset(X[:300]), 3, shuffle=True))
    foedus.simulate({"north": task}, rounds=1, training={"steps": 1}, privacy=PRIVATE)
    assert not [record for record in caplog.records if "plan's batch_size" in f"{vars(record)}"]


@pytest.mark.parametrize("wrap", [lambda stream: stream, lambda stream: DataLoader(stream, batch_size=10)])
def test_a_stream_that_can_be_read_once_is_opened_again(wrap):
    class Stream(IterableDataset):
        def __init__(self):
            self.rows = iter(TensorDataset(X[300:]))

        def __iter__(self):
            return self.rows

    task = replace(make_task(Counter(), cache_data=True), test_data=lambda: wrap(Stream()))
    with read_data_once():
        assert [task.evaluate(task.initial(0)).num_examples for _ in range(2)] == [100, 100]
