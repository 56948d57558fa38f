"""Site state on disk follows the update that the server names as counted."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace

import numpy as np
import pytest
from foedus.client_sdk.storage.state_store import StateStore
from foedus.errors import ConfigError, NotFound, SiteStateLost
from foedus.models.site_state import NoSiteState, SiteState
from foedus.plan import ExamplePrivacy, LocalTraining
from foedus.protos.config_digest import config_sha256, training_sha256
from foedus.protos.fields import from_pb, to_pb
from foedus.protos.messages import Assignment, CountedUpdate, Outcome, Phase, Release, Work

DAY = 86400


def name(round):
    return CountedUpdate(round, f"{round:02x}" * 32) if round else CountedUpdate()


def assign(round, counted, phase=Phase.TRAIN, **changes):
    work, counted = Work("run", round, phase), None if counted is None else name(counted)
    settings = LocalTraining(steps=1), 3, 10, 60.0, 0
    return replace(
        Assignment(work, "toy", "toy", name(round).model_sha256, 1, "f" * 64, *settings), counted=counted, **changes
    )


def train(store, assignment, **groups):
    """Append the round to the state, as a site's job does, and return the rounds that the job saw."""
    store.record(assignment)
    stored = store.select(assignment)
    state = stored.open()
    seen = state.get("log").get("rounds", np.zeros(0, np.int64))
    for group, tensors in {"log": {"rounds": np.append(seen, assignment.work.round)}, **groups}.items():
        state.put(group, tensors)
    with store.stage(assignment) as output:
        stored.save_next(state, output)
    return seen.tolist()


def end(store, counted):
    store.record(Release(Work("run", 99, Phase.TRAIN), Outcome.COUNTED, counted=name(counted), run_ended=True))


@pytest.fixture
def store(tmp_path):
    return StateStore(tmp_path / "state")


def test_only_counted_updates_change_the_state(store):
    rng, counted, round = np.random.default_rng(0), [], 1
    for _ in range(30):
        assert train(store, assign(round, counted[-1] if counted else 0)) == counted
        outcome = rng.choice(["counted", "rejected", "retried"])
        counted += [round] * (outcome == "counted")
        round += 0 if outcome == "retried" else int(rng.integers(1, 3))
        assert len(list(store.folder.glob("run/*.*"))) <= 4
    end(store, counted[-1])
    assert store.open_counted("run").get("log")["rounds"].tolist() == counted
    assert (store.list_runs(), store.find_counted_round("run")) == (["run"], counted[-1])
    assert len(list(store.folder.glob("run/*.*"))) == 1


def test_versions_without_state_are_empty_files_until_a_group_is_stored(store):
    for round in range(1, 7):
        store.record(assignment := assign(round, round - 1))
        stored = store.select(assignment)
        with store.stage(assignment) as output:
            stored.save_next(stored.open(), output)
    assert [path.read_bytes() for path in store.folder.glob("run/*.*")] == [b""] * 3
    assert (store.list_runs(), store.open_counted("run").get("log")) == ([], {})
    assert (train(store, assign(7, 6)), train(store, assign(8, 7))) == ([], [7])


def test_a_late_update_can_be_counted_after_the_next_training(store):
    train(store, assign(1, 0))
    train(store, assign(2, 1))
    assert train(store, assign(3, 1)) == [1]
    assert train(store, assign(4, 2)) == [1, 2]


def test_a_failed_job_leaves_nothing(store):
    train(store, assign(1, 0))
    before = sorted(store.folder.rglob("*"))
    with pytest.raises(ZeroDivisionError), store.stage(assign(2, 1)):
        raise ZeroDivisionError
    assert sorted(store.folder.rglob("*")) == before


def test_groups_keep_shapes_and_types_and_are_carried_over(store):
    tensors = {"matrix": np.arange(6, dtype=np.float32).reshape(2, 3).T, "count": np.int64(7), "rate": 0.1, "none": []}
    train(store, assign(1, 0), personal=tensors, brief={"x": [1]})
    for round in range(2, 6):
        train(store, assign(round, round - 1), brief={})
    state = store.select(assign(5, 5, Phase.EVALUATE)).open()
    assert state.list_groups() == ["log", "personal"]
    for key, values in state.get("personal").items():
        np.testing.assert_array_equal(values, np.asarray(tensors[key]), strict=True)
        values *= 2  # the job's own copy
    assert state.get("personal")["count"] == 7
    assert not any(path.stat().st_mode & 0o077 for path in (store.folder, *store.folder.rglob("*")))


@pytest.mark.parametrize("damage", ["folder", "file", "bit", "manifest"])
def test_lost_state_is_reported(store, damage, caplog):
    train(store, assign(1, 0))
    (file,) = store.folder.glob("run/*/log.safetensors")
    if damage == "folder":
        shutil.rmtree(store.folder)
    elif damage == "bit":
        file.write_bytes(file.read_bytes()[:-1] + b"\x01")
    else:
        (file if damage == "file" else file.with_name("groups.json")).unlink()
    with pytest.raises(SiteStateLost, match="round 1"):
        train(store, assign(2, 1))
    assert store.select(assign(2, 1)).open().get("log", exact=False) == {}
    assert "site_state_lost" in caplog.text


def test_restored_server_gets_recent_state_and_otherwise_the_reason(store):
    for round in range(1, 6):
        train(store, assign(round, round - 1))
    state = store.select(assign(2, 1)).open()
    assert "restored from a backup" in state.lost
    assert state.get("log", exact=False)["rounds"].tolist() == [1, 2, 3, 4]
    assert train(store, assign(4, 3)) == [1, 2, 3]
    assert train(store, assign(5, 4)) == [1, 2, 3, 4]
    assert train(store, assign(1, 0)) == []


def test_state_of_the_same_round_from_another_model_is_not_used(store):
    train(store, assign(1, 0, model_sha256="e" * 64))
    with pytest.raises(SiteStateLost):
        train(store, assign(2, 1))


@pytest.mark.parametrize(
    "change", [{"task": "other"}, {"privacy": ExamplePrivacy(unit="example", clip_norm=1.0, noise_multiplier=1.0)}]
)
def test_state_does_not_pass_to_another_task_or_into_dp_sgd(store, change):
    train(store, assign(1, 0))
    train(store, assign(2, 1))
    for counted in (1, 2, 7, None):
        assert store.select(assign(8, counted, **change)).open().get("log", exact=False) == {}


def test_every_update_counts_in_gossip(store):
    assert [train(store, assign(round, None)) for round in (1, 2, 2, 4, 4)] == [[], [1], [1], [1, 2], [1, 2]]


def test_only_personal_groups_outlast_an_ended_run(store):
    train(store, assign(1, 0), personal={"head": [1.0]})
    store.expire(time.time() + 400 * DAY)
    end(store, 1)
    store.expire(time.time() + 29 * DAY)
    assert store.open_counted("run").get("log")
    store.expire(time.time() + 31 * DAY)
    assert store.open_counted("run").get("personal")["head"] == 1.0
    with pytest.raises(SiteStateLost):
        train(store, assign(2, 1))


def test_an_extended_run_does_not_expire_and_an_expired_one_is_removed(store):
    train(store, assign(1, 0))
    end(store, 1)
    train(store, assign(2, 1))
    store.expire(time.time() + 31 * DAY)
    assert train(store, assign(3, 2)) == [1, 2]
    end(store, 3)
    store.expire(time.time() + 31 * DAY)
    assert list(store.folder.iterdir()) == []
    with pytest.raises(NotFound):
        store.open_counted("run")


def test_counted_update_travels_outside_the_digests():
    assignments = [assign(3, counted) for counted in (None, 0, 2)]
    assert [from_pb(Assignment, to_pb(one)).counted for one in assignments] == [None, name(0), name(2)]
    assert len({(config_sha256(one), training_sha256(one)) for one in assignments}) == 1


def test_invalid_use_is_refused():
    for state, group, tensors in (
        (SiteState(), "../x", {}),
        (SiteState(), "x", {"a": ["text"]}),
        (NoSiteState(), "x", {}),
    ):
        with pytest.raises(ConfigError):
            state.put(group, tensors)
