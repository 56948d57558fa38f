"""Deletion of runs: freed and shared files, the records that remain, and a crash half-way."""

import asyncio
import json

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import NotFound, RunStateError, StoreError
from foedus.protos.messages import CodeReport, Phase, TaskCode, Work
from foedus.protos.v1 import operations_pb2
from foedus.server.storage.audit_log import verify_audit_log
from foedus.server.storage.blobs import Blobs
from foedus.server.storage.records import RunState
from foedus.server.storage.site_code import load_code
from foedus.server.studies.code import record_code_report
from loopback import loopback, plan, typed, update_bytes
from real_sites import serving
from secure_trial import VALUES, SecureTrial, secure_plan
from stub_calls import delete, extend

STATEFUL = {
    "cohort": {"count": 1},
    "server_optimizer": {"name": "fedadam"},
    "aggregator": {"name": "centered-clipping", "clip": 5},
}


async def invoke(local, *words, answer=None):
    environment = {"FOEDUS_OPERATOR": str(local.home.operator)}
    return await asyncio.to_thread(CliRunner().invoke, root, ["run", *words], input=answer, env=environment)


async def train(local, site, *values):
    run = await local.submit(plan(rounds=len(values), **STATEFUL))
    for value in values:
        await site.upload(await site.hear("assignment"), update_bytes(value))
    assert (await local.ended(run)).state == "finished"
    return run


def list_files(local):
    paths = (*local.home.blobs.iterdir(), *local.home.inbox.rglob("*"))
    return {path: path.stat().st_size for path in paths if path.is_file()}


async def test_delete_frees_all_files_except_shared_ones(tmp_path):
    async with loopback(tmp_path) as local:
        site, store = local.site("a"), local.fed.runs.store
        await site.connect()
        kept = await train(local, site, 1.0)
        needed = list_files(local)
        run = await train(local, site, 2.0, 3.0, 4.0)
        local.fed.blobs.scratch(f"{run}-3-0a1b-model").write_bytes(b"interrupted")
        before, (_, noted) = list_files(local), verify_audit_log(store)
        assert (await invoke(local, "delete", run, answer="n\n")).exit_code == 1
        assert list_files(local) == before

        data = json.loads((await invoke(local, "delete", run[:6], "--yes", "--json")).stdout)["data"]
        assert list_files(local) == needed
        initial = local.fed.blobs.path(local.fed.runs.find(kept).initial_sha256)
        freed = sum(before.values()) - sum(needed.values())
        assert data == {"id": run, "freed_bytes": freed, "shared_bytes": needed[initial]}
        assert [listed["id"] for listed in json.loads((await invoke(local, "ls", "--json")).stdout)["data"]] == [kept]
        for words in (["show"], ["watch"], ["fetch"], ["resume"], ["delete", "--yes"], ["extend", "--rounds", "1"]):
            assert isinstance((await invoke(local, *words, run)).exception, NotFound), words
        assert [row["number"] for row in store.query("SELECT number FROM rounds WHERE run = ?", run)] == [3]
        verify_audit_log(store, noted)
        assert store.query("SELECT name FROM events ORDER BY seq DESC")[0]["name"] == "run_deleted"

        await extend(local.operator(), kept, 1)
        await site.upload(await site.hear("assignment"), update_bytes(1.0))
        assert (await local.ended(kept)).round == 2
        assert "freed" in (await invoke(local, "delete", kept, answer="y\n")).output
        assert not list_files(local)


async def test_a_site_that_reconnects_may_repeat_its_code_report_for_a_deleted_run(tmp_path):
    async with loopback(tmp_path) as local:
        site = local.site("a")
        await site.connect()
        run = await train(local, site, 1.0)
        await delete(local.operator(), run)
        work, before = Work(run, 1, Phase.TRAIN), load_code(local.fed.runs.store, run)
        assert local.fed.participations.find(work, "a") is not None
        record_code_report(local.fed, local.fed.sessions.get("a"), CodeReport(work, TaskCode("b" * 64)))
        assert load_code(local.fed.runs.store, run) == before


async def test_live_run_is_refused_and_a_failed_one_releases_its_sites(tmp_path):
    async with loopback(tmp_path) as local:
        a, b = local.site("a"), local.site("b")
        await a.connect()
        await b.connect()
        run = await local.submit(plan(cohort={"count": 2}))
        await a.upload(await a.hear("assignment"), update_bytes(1.0))
        late, before = await b.hear("assignment"), list_files(local)
        for _ in ("running", "paused"):
            with pytest.raises(RunStateError, match="only a run that has ended"):
                await typed(delete(local.operator(), run))
            assert "foedus run stop" in (await invoke(local, "delete", run)).exception.hint
            await invoke(local, "pause", run)
        local.fed.runs.move(run, RunState.FAILED, allowed=(RunState.PAUSED,))
        assert list_files(local) == before
        assert (await delete(local.operator(), run)).freed_bytes == sum(before.values())
        assert (await a.hear("release")).work.run == run
        await b.connect()  # a site that was offline
        assert (await b.hear("release")).work.run == run
        with pytest.raises(NotFound):
            await b.upload(late, update_bytes(1.0))
        assert not list_files(local)


async def test_interrupted_deletion_is_completed_at_start_up(tmp_path, monkeypatch):
    def remove_one_file(blobs, *_):
        next(blobs.folder.iterdir()).unlink()
        raise OSError("the disk has gone")

    async with loopback(tmp_path) as local:
        site = local.site("a")
        await site.connect()
        run = await train(local, site, 1.0)
        with monkeypatch.context() as patch, pytest.raises(StoreError):  # noqa: PT012
            patch.setattr(Blobs, "keep_only", remove_one_file)
            await typed(delete(local.operator(), run))
        assert list_files(local)
    async with loopback(tmp_path) as local:
        assert not list_files(local)
        assert not await local.operator().ListRuns(operations_pb2.ListRunsRequest())


@pytest.mark.slow
async def test_deleted_masked_run_still_counts_as_an_earlier_start(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        local, store = trial.local, trial.local.fed.runs.store
        await trial.enrol(*VALUES)
        trial.sign()
        async with serving(local, *trial.homes):
            shown = await local.ended(await trial.submit(secure_plan(rounds=3, evaluation={"protection": "masks"})))
            models = [shown.initial_sha256, *(round.model_sha256 for round in shown.rounds[:-1])]
            before = [local.fed.participations.find_masked_cohorts(model, except_run="") for model in models]
            await delete(local.operator(), shown.id)
            assert all(before)
            assert [local.fed.participations.find_masked_cohorts(model, except_run="") for model in models] == before
            assert not store.query("SELECT * FROM secure_sessions")
        async with serving(local, *trial.homes):  # the sites reconnect with their records of the deleted run
            again = await local.ended(await trial.submit())
    assert again.state == "finished"
    assert any(notice.code == "secagg_repeated_start" and shown.id in notice.text for notice in again.notices)
