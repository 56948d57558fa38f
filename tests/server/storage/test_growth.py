"""A run costs the server the same work, however many runs it has finished. Only unused models are removed."""

import hashlib
from pathlib import Path

import pytest
from foedus.core.clock import ManualClock
from foedus.server.storage.audit_log import append_event
from foedus.server.storage.blobs import Blobs
from foedus.server.storage.database import Store
from foedus.server.storage.database.schema import METADATA, RUNS
from foedus.server.storage.needed_blobs import BlobCollector
from foedus.server.storage.records import RunState
from foedus.server.storage.rounds import RoundRecords
from foedus.server.storage.runs import RunRecords
from loopback import loopback, plan, until
from real_sites import enrolled, serving

NUM_COPIES = 300


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()


def copy_run(fed, run, ids):
    """Give the server further finished runs, each with its own rows, audit entries and models."""
    store = fed.runs.store
    tables = [table for table in METADATA.sorted_tables if table is RUNS or "run" in table.primary_key.columns]
    rows = {table: store.select(table, **{"id" if table is RUNS else "run": run}) for table in tables}
    with store.transaction("copying a run") as db:
        for id in ids:
            for table, found in rows.items():
                for row in map(dict, found):
                    models = {key: digest(id + row[key]) for key in row if key.endswith("sha256") and row[key]}
                    db.insert(table, **{key: id if value == run else value for key, value in row.items()} | models)
            for name in ("run_created", *["round_opened", "work_accepted", "round_closed"] * 3, "run_finished"):
                append_event(db, 0.0, name, {"run": id, "round": 1})
    for id in ids:
        for sha256 in fed.runs.blobs_in_use(id):
            (fed.blobs.folder / sha256).touch()


async def count_work(local, monkeypatch):
    """Finish a run. Return it, with the steps of SQLite's virtual machine and the listings of the models."""
    fed, steps, listings, iterdir = local.fed, [], [], Path.iterdir
    run = await local.submit(plan(rounds=6, cohort={"count": 1}, evaluation={"every": 1}))

    def is_finished():
        before, state = len(steps), fed.runs.find(run).state
        del steps[before:]  # a slow machine polls more often
        return state is RunState.FINISHED

    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", lambda path: listings.append(path) or iterdir(path))
        fed.runs.store.backend.connection.set_progress_handler(lambda: steps.append(1), 1)
        await until(is_finished)
        fed.runs.store.backend.connection.set_progress_handler(None, 0)
    return run, len(steps), listings.count(fed.blobs.folder)


@pytest.mark.sqlite
async def test_a_run_does_not_read_earlier_runs(tmp_path, monkeypatch):
    async with loopback(tmp_path) as local, serving(local, await enrolled(local, "a")):
        fed, costs = local.fed, []
        first, *_ = await count_work(local, monkeypatch)
        for numbers in (range(30), range(30, NUM_COPIES)):  # a few queries read the latest 20 runs
            copy_run(fed, first, [f"{number:012x}" for number in numbers])
            await count_work(local, monkeypatch)  # reads the new runs once
            # The least of four, because work that a timer starts falls into some of the runs.
            costs.append(min([(await count_work(local, monkeypatch))[1:] for _ in range(4)]))
        assert {path.name for path in fed.blobs.folder.iterdir()} == fed.runs.blobs_in_use()
    (early, _), (late, num_listings) = costs
    assert late < 1.2 * early
    assert num_listings <= 1


def test_a_model_is_kept_while_any_run_needs_it(tmp_path):
    def store_model(name):
        (tmp_path / "new").touch()
        return blobs.adopt(tmp_path / "new", name).name

    def train(run, number, base, model):
        states = {"base_sha256": base, "base_optimizer_sha256": None, "base_aggregator_sha256": None}
        rounds.open(run, number, available=[], cohort=[], target=1, quorum=1, protection="none", **states)
        rounds.close(run, number, {})
        files = {"model_sha256": store_model(model), "optimizer_sha256": None, "aggregator_sha256": None}
        rounds.commit(run, number, metrics={}, scores={}, memory=0.9, evaluates=False, **files)

    def collect():
        collector.collect()
        return {path.name for path in blobs.folder.iterdir()}

    (tmp_path / "blobs").mkdir()
    store, blobs = Store(tmp_path / "foedus.db"), Blobs(tmp_path / "blobs")
    runs, rounds, collector = (
        RunRecords(store, ManualClock()),
        RoundRecords(store, ManualClock()),
        BlobCollector(store, blobs),
    )
    (blobs.folder / "orphan").touch()
    runs.create(plan(), store_model("start"), "long")
    train("long", 1, "start", "a")
    assert collect() == {"start", "a"}

    runs.create(plan(), "a", "short")  # it begins and ends between two collections
    train("short", 1, "a", "b")
    runs.move("short", RunState.FAILED, allowed=[RunState.QUEUED])
    train("long", 2, "a", "b")
    assert collect() == {"start", "a", "b"}
    train("long", 3, "b", "c")
    with blobs.protect({store_model("pinned")}):
        store_model("abandoned")
        assert collect() == {"start", "a", "b", "c", "pinned"}
    train("long", 4, "c", "d")
    assert collect() == {"start", "a", "b", "d"} == runs.blobs_in_use()
    store.close()
