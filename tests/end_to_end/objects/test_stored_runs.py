"""Runs whose files are in an object store: fetching on demand, lost objects and outages."""

import asyncio
import time

import numpy as np
import pytest
import release_frozen_task
from foedus.client_sdk.config import TaskEntry
from foedus.errors import Corrupt
from foedus.models.modelfile import write_model
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import submit
from foedus.server.services.gauges import metrics_page
from foedus.server.storage.objects import client as client_module
from gossip_sites import gossip
from loopback import plan, update_bytes
from lost_disks import SIZE, Deployment
from peer_sites import EVERYBODY
from real_sites import enrolled, serving
from services import SeaweedFS
from stub_calls import delete, extend

pytestmark = pytest.mark.slow

RAMP = np.linspace(0, 1, SIZE, dtype=np.float32)


async def resume(deployed, run):
    await deployed.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action="resume"))


async def connect_again(deployed, site):
    site.channel = deployed.local.open(site.credentials)
    await site.connect()


async def test_finished_run_is_fetched_only_on_demand(tmp_path, database_url, storage_url):
    async with Deployment(tmp_path, database_url, storage_url) as deployed:
        await deployed.connect([1, 3])
        run = await deployed.submit(plan(rounds=2, server_optimizer={"name": "fedavgm"}))
        before = await deployed.finish(run)
        await deployed.replace_server()
        assert (await deployed.local.show(run)).last_sha256 == before.last_sha256
        assert not list(deployed.home.blobs.iterdir())
        assert (await deployed.fetch(run)).trainable_D.any()
        assert [path.name for path in deployed.home.blobs.iterdir()] == [before.last_sha256]
        await deployed.replace_server()
        await extend(deployed.local.operator(), run, 1)
        assert len((await deployed.finish(run)).rounds) == 3
        await deployed.replace_server()
        stored = deployed.files.client.list("objects")
        assert (await delete(deployed.local.operator(), run)).freed_bytes == sum(stored.values())
        await deployed.until(lambda: not deployed.files.client.list("objects"))


async def test_frozen_base_is_stored_once_and_fetched_on_demand(tmp_path, database_url, storage_url, monkeypatch):
    monkeypatch.setattr(release_frozen_task, "NUM_LAYERS", 5)
    initial = release_frozen_task.task_for(
        pretrained=release_frozen_task.save_pretrained(tmp_path / "operator.npy")
    ).initial(7)
    path, wanted = write_model(tmp_path / "initial", initial).path, plan(rounds=3, cohort={"count": 1}, evaluation={})
    async with Deployment(tmp_path, database_url, storage_url) as deployed:
        parameters = {"pretrained": str(release_frozen_task.save_pretrained(tmp_path / "own.npy", 1))}  # another base
        tasks = {"toy": TaskEntry(entry="release_frozen_task:task_for", parameters=parameters)}
        home = await enrolled(deployed.local, "a", tasks=tasks)
        run = (await submit(deployed.local.operator(), wanted, path)).id
        await deployed.replace_server()
        assert sum(file.stat().st_size for file in deployed.home.blobs.iterdir()) < release_frozen_task.BOUND_BYTES
        async with serving(deployed.local, home):
            await deployed.until(lambda: (last := deployed.fed.rounds.last(run)) and last.number > 1)
            await deployed.replace_server()
            before = await deployed.finish(run)
        await deployed.replace_server()
        assert (await deployed.local.show(run)).last_sha256 == before.last_sha256  # that of the whole file
        await deployed.replace_server()
        fetched = await deployed.fetch(run)
        assert fetched.frozen == initial.frozen
        np.testing.assert_allclose(fetched.trainable_D, release_frozen_task.reference(initial, [0], 3), atol=1e-7)
        keys = deployed.files.list_keys()
        await submit(deployed.local.operator(), wanted, path)
        assert deployed.files.list_keys() == keys


async def test_damaged_model_pauses_the_run_until_the_object_is_restored(tmp_path, database_url, storage_url):
    async with Deployment(tmp_path, database_url, storage_url) as deployed:
        run = await deployed.submit(plan())
        client, (key,) = deployed.files.client, deployed.files.list_keys()
        content = client.get_bytes(key)
        client.put_bytes(key, content[:-1] + b"\1")
        await deployed.replace_server()
        await deployed.until(lambda: not deployed.is_active(run))
        shown = await deployed.local.show(run)
        assert shown.state == "paused"
        assert f"{client.describe(key)} is damaged" in shown.reason
        client.put_bytes(key, content)
        await deployed.connect([1, 3])
        await resume(deployed, run)
        await deployed.finish(run)
        np.testing.assert_allclose((await deployed.fetch(run)).trainable_D, 2 * RAMP)


async def test_site_is_not_told_where_a_lost_model_was_stored(tmp_path, database_url, storage_url, caplog):
    async with Deployment(tmp_path, database_url, storage_url) as deployed:
        site = deployed.local.site("a")
        await site.connect()
        run = await deployed.local.submit(plan(cohort={"count": 1, "quorum": 1}))
        await site.hear("assignment")
        sha256, (key,) = deployed.fed.runs.find(run).initial_sha256, deployed.files.list_keys()
        deployed.files.client.delete([key])
        deployed.fed.blobs.path(sha256).unlink()
        with pytest.raises(Corrupt, match=r"(?m)^a file that the server has stored is damaged or missing$"):
            await site.download(sha256)
        assert key in str([vars(record) for record in caplog.records])


async def test_missing_plain_update_is_requested_again(tmp_path, database_url, storage_url):
    async with Deployment(tmp_path, database_url, storage_url) as deployed:
        sites = [deployed.local.site(name) for name in "abc"]
        for site in sites:
            await site.connect()
        run = await deployed.local.submit(plan(cohort={"count": 3, "quorum": 3}))
        orders = [await site.hear("assignment") for site in sites]
        for site, value in zip(sites[:2], (1.0, 2.0), strict=True):
            assert (await site.upload(orders[0], update_bytes(value))).accepted
        deployed.files.client.delete([deployed.files.find(deployed.fed.inbox.update(run, 1, "a")).key])
        await deployed.replace_server()
        for site, value in zip(sites[::2], (1.0, 6.0), strict=True):
            await connect_again(deployed, site)
            assert (await site.upload(await site.hear("assignment"), update_bytes(value))).accepted
        await deployed.finish(run)
        assert (await deployed.fetch(run)).trainable_D.tolist() == [3.0] * 4


@pytest.mark.parametrize("mode", ["plain", "masks", "gossip"])
async def test_outage_longer_than_the_deadline_only_delays_the_run(tmp_path, database_url, monkeypatch, caplog, mode):
    cohort = {"quorum": 3, "deadline_seconds": 4}
    wanted = {
        "plain": plan(rounds=2, cohort={"count": 3, **cohort}),
        "masks": plan(rounds=2, cohort={"count": 3, **cohort}, protection="masks"),
        "gossip": gossip(rounds=2, cohort={"minimum": 3, **cohort}),
    }[mode]
    with SeaweedFS() as store:
        async with Deployment(tmp_path, database_url, store.create_prefix()) as deployed:
            run = await deployed.submit(wanted)
            monkeypatch.setattr(client_module, "SILENCE_SECONDS", 1)
            deployed.files.client = client_module.ObjectClient(deployed.files.client.location)
            store.freeze()
            await deployed.connect([0.01, 0.02, 0.06], EVERYBODY)
            await deployed.until(lambda: deployed.files.describe_outage())
            began = time.monotonic()
            await deployed.until(lambda: time.monotonic() > began + 2 * cohort["deadline_seconds"])
            shown = await asyncio.wait_for(deployed.local.show(run), 30)
            assert shown.state == "running"
            assert "object store" in shown.reason
            assert b"foedus_storage_unavailable 1.0" in await asyncio.to_thread(
                metrics_page, deployed.fed, asyncio.get_running_loop()
            )
            store.thaw()
            shown = await deployed.finish(run)
            assert {part.verdict for round in shown.rounds for part in round.participations} == {"accepted"}
            assert not deployed.fed.runs.store.query("SELECT * FROM events WHERE name = 'round_delayed'")
    events = [(record.getMessage(), getattr(record, "fields", "")) for record in caplog.records]
    assert "storage_unavailable" in dict(events)
    assert store.SECRET not in str(events)
