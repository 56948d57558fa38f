"""A server that opens a stored run which it cannot continue ends it, and keeps what the run has produced."""

import json

import pytest
from foedus.errors import RunStateError
from foedus.protos.v1 import operations_pb2 as pb
from foedus.server.api.download import fetch
from foedus.server.storage.noise import forget_secrets, load_accounts
from loopback import RawSite, loopback, plan, typed, update_bytes

TREE = {
    "cohort": {"count": 1},
    "aggregator": {"buffers": "local"},
    "privacy": {"unit": "site", "noise_multiplier": 5, "mechanism": "tree", "separation": 1},
}


async def train_one_round(local, rounds=3):
    """Return a run under central DP whose first round is committed, and its site."""
    site = local.site("anna")
    await site.connect()
    run = await local.submit(plan(rounds=rounds, **TREE))
    await site.upload(await site.hear("assignment"), update_bytes(1.0))
    await (site.hear("assignment") if rounds > 1 else local.ended(run))
    await local.server.runs.drain()
    return run, site


def store_as(local, run, *, level=7, state=None, reason="", **keys):
    stored = local.fed.runs.find(run)
    text = json.dumps(json.loads(stored.plan_json) | keys)
    with local.fed.runs.store.transaction("storing the run in an earlier format") as db:
        sql = "UPDATE runs SET level = ?, state = ?, reason = ?, plan_json = ? WHERE id = ?"
        db.execute(sql, (level, state or stored.state, reason, text, run))


async def reconnect(local, site):
    site.credentials.address = local.address
    again = RawSite(site.name, local.open(site.credentials), site.credentials, reviews=False)
    await again.connect()
    return again


async def require_refusals(local, run):
    stub = local.operator()
    for action, call in (
        ("resumed", lambda: stub.ChangeRun(pb.ChangeRunRequest(run=run, action="resume"))),
        ("extended", lambda: stub.ExtendRun(pb.ExtendRunRequest(run=run, rounds=1))),
        ("amended", lambda: stub.AmendRun(pb.AmendRunRequest(run=run, quorum=1))),
    ):
        with pytest.raises(RunStateError, match=f"run {run} cannot be {action}: ") as refusal:
            await typed(call())
        assert f"'foedus run fetch {run}'" in refusal.value.hint


@pytest.mark.parametrize(
    ("state", "stored"),
    [
        ("running", {"level": None}),
        ("paused", {"level": 6}),
        ("queued", {"level": 6}),
        ("failed", {"level": None, "reason": "an outage"}),
        ("running", {"protection": "groups"}),
    ],
)
async def test_an_unfinished_run_ends_and_keeps_its_rounds_models_and_epsilon(tmp_path, state, stored):
    async with loopback(tmp_path) as local:
        run, site = await train_one_round(local)
        before, accounts = await local.show(run), load_accounts(local.fed.runs.store, run)
        store_as(local, run, state=state, **stored)
    for _ in range(2):  # the second start changes nothing
        async with loopback(tmp_path) as local:
            after, retired = await local.show(run), local.fed.runs.find(run).retired
            assert retired
            assert after.state == "stopped"
            assert after.reason == retired + "; it had failed: an outage" * (state == "failed")
            assert (after.rounds, after.last_sha256) == (before.rounds, before.last_sha256)
            assert load_accounts(local.fed.runs.store, run) == accounts != []
            assert await fetch(local.operator(), run, "last", tmp_path / "last") == before.last_sha256
            again = await reconnect(local, site)
            kind, end = await again.hear_any("study_end", "study_proposal", "assignment")
            assert (kind, end.run, end.outcome) == ("study_end", run, "stopped")
            assert (await again.hear("release")).run_ended
            await require_refusals(local, run)


async def test_a_finished_run_stays_finished_and_cannot_go_on(tmp_path):
    async with loopback(tmp_path) as local:
        run, _ = await train_one_round(local, rounds=1)
        store_as(local, run, level=6)
    async with loopback(tmp_path) as local:
        await require_refusals(local, run)
        assert (await local.show(run)).state == "finished"


async def test_a_failed_run_without_its_noise_seeds_is_never_resumed(tmp_path):
    """Runs that are stored without a level may have lost their seeds when they failed."""
    async with loopback(tmp_path) as local:
        run, _ = await train_one_round(local)
        store_as(local, run, level=None, state="failed")
        with local.fed.runs.store.transaction("deleting the seeds") as db:
            forget_secrets(db, run)
    async with loopback(tmp_path) as local:
        await require_refusals(local, run)
        assert (local.server.runs.num_active, local.fed.rounds.num_done(run)) == (0, 1)


async def test_any_other_run_continues(tmp_path):
    async with loopback(tmp_path) as local:
        run, site = await train_one_round(local, rounds=2)
    async with loopback(tmp_path) as local:
        site = await reconnect(local, site)
        await site.upload(await site.hear("assignment"), update_bytes(1.0))
        assert (await local.ended(run)).state == "finished"
