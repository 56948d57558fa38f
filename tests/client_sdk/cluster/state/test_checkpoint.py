"""Distributed checkpoints: atomic saves and bitwise identical resumption, including on a different set of ranks."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import cluster_checkpoint_cases as cases
import cluster_checkpoint_faults as faults
import numpy as np
import pytest
from cluster_checkpoint_cases import LAST, progress
from cluster_launching import launch, try_launch

pytestmark = pytest.mark.slow


@cache
def undisturbed(how: str, num_ranks: int, optimizer: str = "adamw") -> list[Any]:
    """What each rank has after training without a break."""
    with TemporaryDirectory() as folder:
        return launch(cases.train, num_ranks, folder, how, LAST, optimizer)


def assert_equal(got: dict[str, np.ndarray], expected: dict[str, np.ndarray]) -> None:
    assert got.keys() == expected.keys()
    for key, value in expected.items():
        np.testing.assert_array_equal(got[key], value, err_msg=key)


@pytest.fixture(scope="module")
def damaged(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """What both ranks of one launch found of each damage."""
    return launch(faults.all_damaged, 2, str(tmp_path_factory.mktemp("damaged")))


@pytest.mark.sample("replicas-2-adamw")
@pytest.mark.parity
@pytest.mark.parametrize(
    ("how", "num_ranks", "optimizer"),
    [
        ("replicas", 2, "adamw"),
        ("shards", 3, "sgd"),
        ("tensor", 2, "adamw"),
        ("pipeline", 3, "adamw"),
        ("shards-tensor", 4, "adamw"),
        ("pipeline-shards", 4, "sgd"),
    ],
)
def test_a_resumed_job_ends_in_the_same_bits(how: str, num_ranks: int, optimizer: str, tmp_path: Path) -> None:
    whole = undisturbed(how, num_ranks, optimizer)
    stopped = launch(cases.train, num_ranks, str(tmp_path), how, 5, optimizer)
    resumed = launch(cases.train, num_ranks, str(tmp_path), how, LAST, optimizer)
    assert [start for start, *_ in whole + stopped] == [None] * 2 * num_ranks
    assert [start for start, *_ in resumed] == [progress(4)] * num_ranks
    assert_equal(resumed[0][1], whole[0][1])
    # Each rank's own numbers, which it drew from its own generators, and the buffer in no state dict.
    assert [rest for *_, rest, _ in resumed] == [rest for *_, rest, _ in whole]
    assert len({rest for *_, rest, _ in resumed}) == num_ranks
    assert [drift for *_, drift in resumed] == [drift for *_, drift in whole]


@pytest.mark.parity
@pytest.mark.parametrize(
    "stations",
    [
        [("shards", 4, 2), ("shards", 2, 4), ("shards", 3, 6)],
        [("shards-tensor", 4, 2), ("pipeline", 3, 4), ("replicas", 1, 6)],
        [("tensor", 2, 2), ("pipeline-shards", 4, 4), ("shards", 3, 6)],
    ],
    ids=["4 to 2 to 3", "to fewer", "to more"],
)
def test_other_ranks_and_layouts_go_on_with_the_same_bits(stations: list[Any], tmp_path: Path) -> None:
    alone = undisturbed("replicas", 1)[0]
    found = launch(cases.move, 4, str(tmp_path), stations)
    ends = found[0]
    assert [start.num_steps if start else None for start, *_ in ends] == [None, 2, 4]
    assert_equal(ends[-1][1], alone[1])
    last = stations[-1][1]
    assert [drift for rank in found[:last] for drift in rank[-1][3]] == [float(LAST)] * last


@pytest.mark.faults
@pytest.mark.parametrize(
    ("phase", "victim", "resumes"),
    [
        ("before any shard", 1, 2),
        ("after its shards", 1, 2),
        ("after its shards", 0, 2),
        ("before the index", 0, 2),
        ("after the index", 0, 2),
        ("before the vote", 1, 2),
        ("before the manifest", 0, 2),
        ("after the manifest", 0, 4),
    ],
)
def test_a_rank_killed_in_a_save_leaves_it_whole_or_not_at_all(
    phase: str, victim: int, resumes: int, tmp_path: Path
) -> None:
    ended = try_launch(faults.train_dying, 2, str(tmp_path), "shards", phase, victim)
    assert ended[victim].status == -9
    assert ended[1 - victim].status != 0  # the other notices, and does not commit alone
    resumed = launch(cases.train, 2, str(tmp_path), "shards")
    assert [start.num_steps for start, *_ in resumed] == [resumes, resumes]
    assert_equal(resumed[0][1], undisturbed("shards", 2)[0][1])
    assert all((folder / "manifest").exists() for folder in (tmp_path / "training").iterdir())


@pytest.mark.adversarial
@pytest.mark.parametrize("damage", faults.DAMAGES)
def test_a_damaged_checkpoint_is_passed_over(damaged: list[dict[str, Any]], damage: str) -> None:
    for rank in damaged:
        found, unchanged = rank[damage]
        assert found == [2, 1, None]
        assert unchanged


def test_a_save_under_way_holds_the_state_when_it_began(tmp_path: Path) -> None:
    for held in launch(cases.goes_on, 2, str(tmp_path)):
        assert all(held.values()), held


def test_what_stays_in_the_folder(tmp_path: Path) -> None:
    first, second = launch(cases.lives, 2, str(tmp_path))
    assert first == second
    assert first == {
        "five saved, two kept": [4, 5],
        "what died is gone": [4, 5],
        "resumed at": 5,
        "the same step again": [5, 5],
        "another job goes on from": None,
        "another job's are gone": [],
        "discarded": [],
        "another key goes on from": None,
    }


def test_a_save_that_fails_on_one_rank_fails_on_all_and_the_next_may_not(tmp_path: Path) -> None:
    first, second = launch(faults.failing, 2, str(tmp_path))
    assert first == second
    assert first["the next save"].startswith("DiskFull: writing a checkpoint: no space left")
    assert first["waiting after it"] == "done"
    assert first["there is"] == "[3]"


def test_a_checkpoint_that_lacks_something_is_refused_by_its_name(tmp_path: Path) -> None:
    first, second = launch(cases.lacking, 2, str(tmp_path))
    assert first == second
    assert first["one moment"] == "Corrupt: the checkpoint lacks 'optimizer/embed.weight/exp_avg_sq'"
    assert first["the step"] == "Corrupt: the checkpoint lacks 'optimizer/embed.weight/step'"
    assert first["a weight's state"] == "restored"  # as if no gradient had reached it


@pytest.mark.sample("1")
@pytest.mark.parametrize("num_ranks", [1, 2])
def test_checkpoints_behind_a_url(num_ranks: int, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/bucket"
    launch(cases.train, num_ranks, url, "shards", 5)
    resumed = launch(cases.train, num_ranks, url, "shards")
    assert [start.num_steps for start, *_ in resumed] == [4] * num_ranks
    assert_equal(resumed[0][1], undisturbed("shards", num_ranks)[0][1])


def test_checkpoints_in_memory() -> None:
    assert launch(cases.in_memory, 1) == [[None, 2, None]]


def test_frozen_weights_are_left_out(tmp_path: Path) -> None:
    (keys,) = launch(cases.keys, 1, str(tmp_path))
    weights = ["embed.weight", "norm.bias", "norm.weight", "out.bias", "out.weight"]
    buffers = ["norm.num_batches_tracked", "norm.running_mean", "norm.running_var"]
    assert [key for key in keys if key.startswith("model/")] == sorted(f"model/{name}" for name in weights + buffers)
    assert [key for key in keys if key.startswith("rate/")] == [f"rate/{name}" for name in weights]
    assert {key.split("/")[1] for key in keys if key.startswith("optimizer/")} == set(weights)
    assert [key for key in keys if key[:6] in {"local/", "own/0", "shared"}] == ["local/0/out.drift", "own/0", "shared"]


def test_a_tied_weight_comes_back_into_both_parts(tmp_path: Path) -> None:
    (held,) = launch(cases.tied, 1, str(tmp_path))
    assert all(held.values()), held


def test_a_schedule_and_a_loss_scale_go_on_where_they_were(tmp_path: Path) -> None:
    for held in launch(cases.schedules, 2, str(tmp_path)):
        assert all(held.values()), held


def test_unshardable_state_fails_the_save_on_all_ranks(tmp_path: Path) -> None:
    words = (
        "ConfigError: optimizer state 'rows' of the sharded weight 'embed.weight' has shape (5,), "
        "which differs from the weight's"
    )
    assert launch(cases.indivisible, 2, str(tmp_path)) == [[words], [words]]
