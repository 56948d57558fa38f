"""Data loading, custom optimizers and mixed precision on a cluster, against a plain PyTorch loop."""

import math
from functools import cache

import numpy as np
import pytest
import torch
import training_loop
from cluster_launching import launch
from cluster_loop_cases import FEATURES, LAYOUTS, PRIVATE_FEATURES, layout_facts, loading_facts
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.rounds.loading import load_tasks
from training_loop import Records, grouped_adamw, make_job, make_task, reference, update_error

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def facts(tmp_path_factory):
    """The results of a layout, from one launch of two ranks."""
    return cache(lambda layout: launch(layout_facts, 2, layout, str(tmp_path_factory.mktemp(layout)))[0])


@pytest.fixture(scope="module")
def loading(tmp_path_factory):
    return launch(loading_facts, 2, str(tmp_path_factory.mktemp("loading")))[0]


@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_feature_matches_a_plain_loop_with_fedprox_and_resumes_exactly(facts, layout, feature):
    error, after_resuming = facts(layout)[feature, False]
    assert error < FEATURES[feature][2]
    assert after_resuming == 0


@pytest.mark.parametrize("feature", PRIVATE_FEATURES)
@pytest.mark.parametrize("layout", ["dp", "shard", "tp"])
def test_feature_matches_a_plain_dp_sgd_loop_and_resumes(facts, layout, feature):
    assert max(facts(layout)[feature, True]) < max(1e-3, FEATURES[feature][2])


def test_workers_do_not_change_the_result_while_replicas_are_rebalanced(loading):
    np.testing.assert_array_equal(*loading["by workers"])


def test_a_sampler_that_shards_by_rank_is_refused(loading):
    assert "different examples on different ranks" in loading["by rank"]


def test_a_sites_cluster_job_applies_all_options(tmp_path):
    entry = TaskEntry(entry=f"{training_loop.__file__}:task_with_all_options", layout={"dp": 2, "shard": True})
    task = load_tasks({"loop": entry}, tmp_path)["loop"].task
    job = make_job(2, 3, batch_size=25, learning_rate=2e-5, schedule="cosine", schedule_span="run")
    received, plain = task.initial(0), make_task(torch.bfloat16, optimizer=grouped_adamw, test_data=Records)
    trained = task.train(received, job).model
    expected = reference(
        plain, received, job, autocast=torch.bfloat16, factor=lambda s: (1 + math.cos(math.pi * (6 + s) / 18)) / 2
    )
    assert update_error(trained, expected, received) < 0.05
    measured, alone = task.evaluate(trained), plain.evaluate(trained)
    assert (measured.num_examples, measured.metrics) == (50, pytest.approx(alone.metrics, rel=0.01))
