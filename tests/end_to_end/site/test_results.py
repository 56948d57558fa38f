"""Sites fetch the models of finished runs to which they contributed, and no others."""

import asyncio
import json

import foedus
import pytest
import release_frozen_task
from foedus.client_sdk.config import TaskEntry
from foedus.errors import AccessDenied, CorruptTransfer, NotApproved, NotFound, RunStateError
from foedus.models.modelfile import ModelFile, write_model
from foedus.protos.v1 import operations_pb2, transfer_pb2, transfer_pb2_grpc
from foedus.server.api.operator import submit
from foedus.server.monitoring.metrics import Metrics
from loopback import loopback, plan, typed
from real_sites import enrolled, serving

ALONE = {"count": 1}


async def fetch(home, run="", **options):
    return await asyncio.to_thread(foedus.fetch_site_model, home.path, run, home.path / "model", **options)


async def download(local, home, run, sha256):
    async with home.credentials().channel(local.address) as channel:
        request = transfer_pb2.DownloadRequest(run=run, sha256=sha256)
        return await typed(transfer_pb2_grpc.TransferStub(channel).Download(request).read())


def list_downloads(local):
    rows = local.fed.runs.store.query("SELECT fields FROM events WHERE name = 'result_downloaded'")
    return [json.loads(row["fields"]) for row in rows]


async def test_only_contributors_get_the_model_of_a_finished_run(tmp_path):
    async with loopback(tmp_path) as local:
        member, outsider = await enrolled(local, "member"), await enrolled(local, "outsider")
        async with serving(local, member):
            done = await local.ended(await local.submit(plan(name="done", rounds=2, cohort=ALONE)))
            endless = await local.submit(plan(rounds=10_000, cohort=ALONE))
            await local.happened(endless, "round_committed")
            with pytest.raises(RunStateError, match="running"):
                await fetch(member, endless)
            await local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=endless, action="stop"))
        stopped = await local.show(endless)
        for error, home, run, sha256 in (
            (NotFound, outsider, done.id, done.last_sha256),
            (AccessDenied, member, "", done.last_sha256),
            (AccessDenied, member, done.id, done.initial_sha256),
            (RunStateError, member, endless, stopped.last_sha256),
        ):
            with pytest.raises(error):
                await download(local, home, run, sha256)
        for run in ("", done.id, "done", "unknown"):
            with pytest.raises(NotFound, match="outsider has contributed"):
                await fetch(outsider, run)
        assert not list_downloads(local)

        fetched = await fetch(member)
        assert (fetched.run, fetched.sha256) == (done.id, done.last_sha256)
        assert ModelFile.open(fetched.path).read().trainable_D.tolist() == [2] * 4
        assert list_downloads(local) == [
            {"run": done.id, "site": "member", "model": done.last_sha256, "actor": "site:member"}
        ]
        assert (await fetch(member, "done")).run == done.id

        fetched.path.unlink()
        blob = local.fed.blobs.path(done.last_sha256)
        blob.write_bytes(blob.read_bytes()[:-1] + b"!")
        with pytest.raises(CorruptTransfer):
            await fetch(member, done.id[:4])
        assert not fetched.path.exists()

        await local.operator().ChangeSite(operations_pb2.ChangeSiteRequest(name="member", action="revoke"))
        with pytest.raises((AccessDenied, NotApproved)):
            await fetch(member, done.id)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["task", "store", "server", "nobody"])
async def test_frozen_base_comes_from_the_nearest_source(tmp_path, monkeypatch, source):
    monkeypatch.setattr(release_frozen_task, "NUM_LAYERS", 5)
    initial = release_frozen_task.task_for(
        pretrained=release_frozen_task.save_pretrained(tmp_path / "operator.npy")
    ).initial(0)
    own = release_frozen_task.save_pretrained(tmp_path / "own.npy", int(source == "store"))
    path = write_model(tmp_path / "initial", initial, omit=["embedding"] if source == "nobody" else ()).path
    async with loopback(tmp_path) as local:
        tasks = {"toy": TaskEntry(entry="release_frozen_task:task_for", parameters={"pretrained": str(own)})}
        home = await enrolled(local, "a", tasks=tasks)
        async with serving(local, home):
            shown = await local.ended((await submit(local.operator(), plan(cohort=ALONE), path)).id)
        if source in ("server", "nobody"):
            release_frozen_task.save_pretrained(own, 1)
        sent = []
        monkeypatch.setattr(Metrics, "count_bytes", lambda _self, _direction, size: sent.append(size))
        fetched = await fetch(home)
    file = ModelFile.open(fetched.path)
    assert shown.last_sha256 == (file.round_digest() if source == "nobody" else fetched.sha256)
    assert (sum(sent) > release_frozen_task.EMBEDDING_BYTES) == (source == "server")
    assert fetched.missing == (("embedding",) if source == "nobody" else ())
    assert source == "nobody" or file.read().frozen == initial.frozen
    assert not list(home.path.glob(".model*"))
