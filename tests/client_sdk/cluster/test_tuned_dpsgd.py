"""``privacy.tune = "auto"`` on a cluster gives the statistics and the updates of one process."""

from dataclasses import replace

import cluster_tuning_cases
import numpy as np
import pytest
from cluster_launching import launch
from cluster_tuning_cases import Case, make_job, make_task, train_and_measure
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings
from foedus.client_sdk.config.cluster import ParallelLayout as L
from foedus.client_sdk.rounds.loading import load_tasks

pytestmark = [pytest.mark.parity, pytest.mark.slow]

BY_TWO = [
    Case(L(dp=2)),
    Case(L(dp=2, shard=True)),
    Case(L(tp=2)),
    Case(L(tp=2), "shallow"),
    Case(L(tp=2), "tied"),
    Case(L(dp=2, shard=True), per_person=True),
    Case(L(tp=2), per_person=True),
]
BY_FOUR = [Case(L(dp=2, tp=2)), Case(L(dp=2, tp=2, shard=True)), Case(L(dp=2, tp=2, shard=True), "shallow", True)]
BY_FOUR += [Case(L(dp=2, tp=2, shard=True), "odd"), Case(L(tp=4), "odd")]
STACKS = ("one", "template", "four", "odd", "in place", "norm", "softmax", "reversed", "inner residual", "called twice")
INFERRED = [Case(L(tp=2), name) for name in STACKS]


def assert_same(arrays, extras, expected, label):
    for name, values in expected.model.arrays().items():
        np.testing.assert_allclose(arrays[name], values, atol=2e-6, err_msg=f"{label}: {name}")
    for name, values in expected.extras.items():
        np.testing.assert_allclose(extras[name], values, atol=2e-6, err_msg=f"{label}: {name}")
    assert np.linalg.norm(extras["statistics"]) > 0.3


@pytest.mark.parametrize("cases", [BY_TWO, BY_FOUR, INFERRED], ids=["two ranks", "four ranks", "inferred plans"])
def test_steps_and_statistics_are_those_of_one_process(cases):
    tasks = [make_task(case.model, case.per_person) for case in cases]
    terms = [task.private_terms(make_job(task, 2)) for task in tasks]
    ranks = launch(train_and_measure, cases[0].layout.num_ranks, cases, terms)
    for case, task, found in zip(cases, tasks, ranks[0], strict=True):
        expected = task.train_privately(received := task.initial(1), make_job(task, 2))
        assert np.abs(expected.model.trainable_D - received.trainable_D).max() > 1e-3
        assert_same(*found, expected, case)


@pytest.mark.parametrize(("round", "layout"), [(1, L(tp=2)), (2, L(dp=2, shard=True))])
def test_site_returns_the_result_of_one_process(tmp_path, round, layout):
    entry = TaskEntry(entry=f"{cluster_tuning_cases.__file__}:make_task", layout=layout)
    on_cluster, alone = load_tasks({"tuned": entry}, tmp_path, ClusterSettings())["tuned"].task, make_task()
    found, expected = (task.train_privately(alone.initial(1), make_job(alone, round)) for task in (on_cluster, alone))
    assert_same(found.model.arrays(), found.extras, expected, layout)
    assert (found.num_examples, found.num_steps) == (expected.num_examples, expected.num_steps)
    assert found.learning_rates == expected.learning_rates
    assert on_cluster.private_terms(make_job(alone, round)).observed_structure == "head=4,first=0"


@pytest.mark.parametrize("layout", [L(tp=2), L(dp=2, shard=True)])
def test_scaled_inputs_train_as_in_one_process(tmp_path, layout):
    entry = TaskEntry(entry=f"{cluster_tuning_cases.__file__}:make_task", layout=layout)
    on_cluster, alone = load_tasks({"tuned": entry}, tmp_path, ClusterSettings())["tuned"].task, make_task()
    job = make_job(alone, 2)
    settings = np.append(job.broadcast["settings"], np.linspace(0.5, 4, 10, dtype=np.float32))
    privacy, structure = job.privacy.with_tuned("scales"), "head=4,first=0,inputs"
    job = replace(job, privacy=privacy, structure=structure, broadcast={"settings": settings})
    found, expected = (task.train_privately(alone.initial(1), job) for task in (on_cluster, alone))
    assert_same(found.model.arrays(), found.extras, expected, layout)
    assert on_cluster.private_terms(job).observed_structure == structure


@pytest.mark.parametrize("layout", [L(tp=2), L(dp=2, shard=True)])
def test_fedprox_is_that_of_one_process(tmp_path, layout):
    entry = TaskEntry(entry=f"{cluster_tuning_cases.__file__}:make_task", layout=layout)
    on_cluster, alone = load_tasks({"tuned": entry}, tmp_path, ClusterSettings())["tuned"].task, make_task()
    job = make_job(alone, 2)
    training = job.training.model_copy(update={"proximal_mu": 1.0})
    job = replace(job, training=training, privacy=job.privacy.with_tuned("proximal_scale"))
    found, expected = (task.train_privately(alone.initial(1), job) for task in (on_cluster, alone))
    assert_same(found.model.arrays(), found.extras, expected, layout)
