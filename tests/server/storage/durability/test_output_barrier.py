"""A real server whose disk is slow or fails: nothing that depends on an unsynced commit leaves it or is deleted."""

import asyncio
import logging
import urllib.request
from contextlib import asynccontextmanager, closing

import pytest
from foedus.errors import DatabaseUnavailable, RunStateError, ServerUnreachable
from foedus.protos.messages import Phase, Work
from foedus.protos.v1 import operations_pb2
from foedus.server.rounds.assignments import list_outstanding
from foedus.server.storage.database import Store
from foedus.server.storage.records import RoundState, RunState, Verdict
from foedus.server.storage.rounds import RoundRecords
from held_sync import Disk, until
from loopback import loopback, plan, typed, update_bytes
from stub_calls import delete


@pytest.fixture
def disk(monkeypatch):
    disk = Disk(monkeypatch)
    yield disk
    disk.release()


@asynccontextmanager
async def serve(disk, folder):
    async with loopback(folder) as local:
        try:
            yield local
        finally:
            disk.release()


async def assert_withheld(local, *tasks):
    """Check that the event loop still renders the metrics page, and that the tasks are waiting all the while."""
    url = f"http://127.0.0.1:{local.server.web_port}/metrics"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(10):
        assert b"foedus_sites" in await asyncio.to_thread(lambda: opener.open(url).read())
    assert not any(task.done() for task in tasks)


def hold_at(monkeypatch, disk, method):
    """Block the sync of the transaction that a method of ``RoundRecords`` makes."""
    real = getattr(RoundRecords, method)

    def held(*args, **options):
        monkeypatch.setattr(RoundRecords, method, real)
        disk.hold()
        return real(*args, **options)

    monkeypatch.setattr(RoundRecords, method, held)


def verdict(local, run, site):
    return local.fed.participations.find(Work(run, 1, Phase.TRAIN), site).verdict


async def start(local, *names, **changes):
    sites = [local.site(name) for name in names]
    run = await local.submit(plan(cohort={"count": len(names)}, **changes))
    for site in sites:
        await site.connect()
    return run, sites, [await site.hear("assignment") for site in sites]


async def test_assignment_waits_for_the_sync(tmp_path, disk, monkeypatch):
    async with serve(disk, tmp_path) as local:
        run, (site,), (order,) = await start(local, "a", rounds=2)
        hold_at(monkeypatch, disk, "open")
        upload = asyncio.create_task(site.upload(order, update_bytes(1.0)))
        await until(lambda: local.fed.rounds.last(run).number == 2)
        # Queue it as a reconnection would, without waiting for the round loop.
        local.fed.sessions.get("a").send(*list_outstanding(local.fed, "a"))
        assignment = asyncio.create_task(site.hear("assignment"))
        await assert_withheld(local, assignment)
        disk.release()
        assert (await assignment).work.round == 2
        assert (await upload).accepted


async def test_receipts_replies_and_errors_wait_for_the_sync(tmp_path, disk):
    async with serve(disk, tmp_path) as local:
        run, sites, orders = await start(local, "a", "b", "c")
        await local.fed.runs.store.flush()
        disk.hold()
        upload = asyncio.create_task(sites[0].upload(orders[0], update_bytes(1.0)))
        await until(lambda: verdict(local, run, "a") is Verdict.ACCEPTED)
        request = operations_pb2.ChangeRunRequest(run=run, action="pause")
        pause = asyncio.create_task(typed(local.operator().ChangeRun(request)))
        await until(lambda: local.fed.runs.find(run).state is RunState.PAUSED)
        refused = asyncio.create_task(typed(local.operator().ChangeRun(request)))  # reveals the pause
        await assert_withheld(local, upload, pause, refused)
        disk.release()
        assert (await upload).accepted
        assert (await pause).state == "paused"
        with pytest.raises(RunStateError):
            await refused


async def test_round_is_repeated_after_a_power_failure_before_its_sync(tmp_path, disk, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    async with serve(disk, tmp_path / "before") as local:
        run, (site,), (order,) = await start(local, "a", rounds=3)
        assert (await site.upload(order, update_bytes(1.0))).accepted
        order = await site.hear("assignment")
        hold_at(monkeypatch, disk, "commit")
        upload = asyncio.create_task(site.upload(order, update_bytes(2.0)))
        await until(lambda: local.fed.rounds.find(run, 2).model_sha256)
        release = asyncio.create_task(site.hear("release"))
        await assert_withheld(local, release)
        assert caplog.messages.count("round_committed") == 1
        assert local.fed.inbox.update(run, 2, "a").exists()
        assert (local.home.blobs / order.model_sha256).exists()
        expected = local.fed.rounds.find(run, 2).model_sha256
        disk.copy_after_power_failure(tmp_path / "before", tmp_path / "after")
        disk.release()
        assert (await upload).accepted
        await release
        await until(lambda: not local.fed.inbox.update(run, 2, "a").exists())
        assert caplog.messages.count("round_committed") == 2
    with closing(Store(tmp_path / "after/server/state/foedus.db")) as store:
        assert store.query("SELECT state FROM rounds WHERE number = 2")[0][0] == RoundState.CLOSED
    async with serve(disk, tmp_path / "after") as local:
        await until(lambda: local.fed.rounds.find(run, 2).model_sha256)
        assert local.fed.rounds.find(run, 2).model_sha256 == expected


async def test_deleted_run_keeps_its_files_until_the_sync(tmp_path, disk):
    async with serve(disk, tmp_path) as local:
        run, (site,), (order,) = await start(local, "a")
        await site.upload(order, update_bytes(1.0))
        model = local.home.blobs / (await local.ended(run)).last_sha256
        disk.hold()
        deletion = asyncio.create_task(delete(local.operator(), run))
        await until(lambda: local.fed.runs.store.query("SELECT deletion FROM runs")[0][0])
        await assert_withheld(local, deletion)
        assert model.exists()
        disk.release()
        await deletion
        assert not model.exists()


async def test_failed_sync_acknowledges_nothing_and_the_next_start_recovers(tmp_path, disk):
    seen = {}

    async def serve_until_failure():
        async with serve(disk, tmp_path) as local:
            run, sites, orders = await start(local, "a", "b")
            assert (await sites[0].upload(orders[0], update_bytes(1.0))).accepted
            disk.failures = 1
            with pytest.raises(ServerUnreachable):  # which sites retry
                await sites[1].upload(orders[1], update_bytes(3.0))
            await local.server.draining.wait()
            seen.update(run=run)

    with pytest.raises(DatabaseUnavailable, match="Input/output error"):
        await serve_until_failure()
    async with serve(disk, tmp_path) as local:
        done = await local.ended(seen["run"])
        assert done.state == "finished"
        assert set(local.model(done.last_sha256).trainable_D) == {2.0}
