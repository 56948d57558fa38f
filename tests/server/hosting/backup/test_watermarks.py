"""Only real evidence of a rollback changes a run, and stored noise seeds never noise two different sums."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import time
from contextlib import closing

import dp_accounting
import numpy as np
import pytest
from foedus.client_sdk.storage.local_buffers import restore_local_buffers, save_local_buffers
from foedus.core.review_rules import ROUND_FINISHED
from foedus.errors import Objection
from foedus.privacy.accounting.run_account import read_account
from foedus.protos.messages import Phase, Refusal, Work
from foedus.protos.v1 import operations_pb2
from foedus.protos.wire import site_message_to_pb
from foedus.server.config import ServerHome
from foedus.server.hosting.backup.restore import RESTORED
from foedus.server.rounds import dp_step
from foedus.server.storage.audit_log import append_event
from loopback import DAY, RawSite, loopback, plan, toy_model, until, update_bytes
from stub_calls import extend

CENTRAL_DP = {
    "privacy": {"unit": "site", "clip_norm": 9.0, "noise_multiplier": 1.0},
    "aggregator": {"buffers": "local"},
}


async def connect(local, name, *tokens):
    site = local.site(name)
    await site.connect(watermarks=tokens)
    return site


async def train(site, rounds):
    """Answer so many assignments, and return the watermark that preceded each."""
    tokens = []
    while len(tokens) < rounds:
        kind, body = await site.hear_any("watermark", "assignment")
        if kind == "watermark":
            token = body.token
        else:
            tokens.append(token)
            assert (await site.upload(body, update_bytes(1.0))).accepted
    return tokens


def states(local, run):
    return "".join(round.state[0] for round in local.fed.rounds.all(run))


async def lose_rounds(folder):
    """Run four rounds of central DP, then put back a copy from round 2. Return the run and each round's token."""
    async with loopback(folder) as local:
        site = await connect(local, "a")
        run = await local.submit(plan(rounds=4, cohort={"count": 1}, **CENTRAL_DP))
        tokens = await train(site, 1)
        while states(local, run) != "ec":
            await asyncio.sleep(0.01)
        shutil.copytree(local.home.folder, folder / "copy")
        tokens += await train(site, 3)
        await local.ended(run)
    shutil.rmtree(local.home.folder)
    shutil.copytree(folder / "copy", local.home.folder)
    return run, tokens


async def lose_extension(folder, *, copy_extended=False, **privacy):
    """Finish a run of one round, extend it by two, and put back a copy from before those. Return it and its token."""
    settings = CENTRAL_DP | {"privacy": CENTRAL_DP["privacy"] | privacy}
    async with loopback(folder) as local:
        site = await connect(local, "a")
        run = await local.submit(plan(rounds=1, cohort={"count": 1}, **settings))
        await train(site, 1)
        await local.ended(run)
        if copy_extended:
            await extend(local.operator(), run, 2, exceed_epsilon=True)
            while states(local, run) != "ec":
                await asyncio.sleep(0.01)
        shutil.copytree(local.home.folder, folder / "copy")
        if not copy_extended:
            await extend(local.operator(), run, 2, exceed_epsilon=True)
        tokens = await train(site, 2)
        await local.ended(run)
    shutil.rmtree(local.home.folder)
    shutil.copytree(folder / "copy", local.home.folder)
    return run, tokens[-1]


def assert_epsilon(local, run, squared_sensitivity):
    """Compare with one Gaussian mechanism of noise multiplier 1 and this total squared sensitivity."""
    event = dp_accounting.GaussianDpEvent(squared_sensitivity**-0.5)
    expected = dp_accounting.pld.PLDAccountant().compose(event).get_epsilon(1e-5)
    assert read_account(local.fed.rounds.last(run).account).epsilon == pytest.approx(expected, rel=0.01)


# With separation 1, the squared sensitivity of a tree is 1 for one round. For two, it is 1 + 1 + 2².
TREE = {"mechanism": "tree", "separation": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("privacy", "spent"), [({"target_epsilon": 5.0}, 3), (TREE, 1 + 6)], ids=["budget", "tree"])
async def test_a_lost_extension_is_charged_and_can_be_made_again(tmp_path, privacy, spent):
    run, token = await lose_extension(tmp_path, **privacy)
    async with loopback(tmp_path) as local:
        site = await connect(local, "a", token)
        found = local.fed.runs.find(run)
        assert (found.state, found.plan.rounds, states(local, run)) == ("finished", 1, "ell")
        assert_epsilon(local, run, spent)
        assert f"foedus run extend {run}" in local.fed.runs.list_notices(run)[0].text
        await extend(local.operator(), run, 1, exceed_epsilon=True)
        await train(site, 1)
        assert ((await local.ended(run)).state, states(local, run)) == ("finished", "elle")
        assert_epsilon(local, run, spent + 1)


@pytest.mark.slow
async def test_the_lost_tree_of_an_open_extension_is_charged(tmp_path):
    run, token = await lose_extension(tmp_path, copy_extended=True, **TREE)
    async with loopback(tmp_path) as local:
        await connect(local, "a", token)
        assert (local.fed.runs.find(run).state, states(local, run)) == ("stopped", "ell")
        assert_epsilon(local, run, 1 + 6)


@pytest.mark.slow
async def test_a_tree_is_charged_again_if_the_restored_server_has_repeated_its_rounds(tmp_path):
    run, token = await lose_extension(tmp_path, copy_extended=True, **TREE)
    async with loopback(tmp_path) as local:
        await train(await connect(local, "a"), 2)
        await local.ended(run)
        await connect(local, "b", token)
        assert_epsilon(local, run, 1 + 6 + 6)


async def test_a_certificate_that_was_renewed_after_the_backup_is_not_listed_as_expired(tmp_path):
    async with loopback(tmp_path) as local:
        recorded = local.member("site", "a", age=2 * DAY)
        renewed = local.certified("site", "a", key=recorded.key_pem)
        await RawSite("a", local.open(renewed), renewed).connect()
        sites = await local.operator().ListSites(operations_pb2.ListSitesRequest())
        (site,) = (site for site in sites if site.name == "a")
        assert not site.renewal
        assert site.certificate_expires > time.time()


async def test_forged_and_current_watermarks_change_nothing(tmp_path):
    run, tokens = await lose_rounds(tmp_path)
    async with loopback(tmp_path) as local:
        forged = tokens[3].replace(b'", 4,', b'", 9,')
        assert forged != tokens[3]
        site = await connect(local, "a", forged, b"", b"\xff" * 100, tokens[0], tokens[1])
        assert (await site.hear("assignment")).work.round == 2
        assert not local.fed.runs.list_notices(run)


async def test_a_late_site_adds_the_lost_rounds_that_only_it_saw(tmp_path, monkeypatch):
    monkeypatch.setattr("foedus.server.hosting.backup.watermarks.SCAN_ENTRIES", 3)
    run, tokens = await lose_rounds(tmp_path)
    async with loopback(tmp_path) as local:
        site = await connect(local, "a", tokens[2])
        await train(site, 1)
        assert (await site.hear("assignment")).work.round == 5
        for _ in range(2):  # the second report adds nothing
            site = await connect(local, "a", tokens[3])
        await train(site, 2)
        assert (await local.ended(run)).state == "finished"
        assert states(local, run) == "ellelee"
        released = [event for round in local.fed.rounds.all(run) for event in read_account(round.account).events]
        assert len(released) == 4 + 3


@pytest.mark.parametrize(("is_restored", "expected"), [(False, "c"), (True, "lc")])
async def test_refusals_skip_a_round_only_after_a_restore(tmp_path, is_restored, expected):
    async with loopback(tmp_path) as local:
        sites = {name: await connect(local, name) for name in "abc"}
        run = await local.submit(plan(rounds=3, cohort={"minimum": 3, "quorum": 1, "deadline_seconds": 60}))
        for site in sites.values():
            await site.hear("assignment")
        if is_restored:
            with local.fed.runs.store.transaction("a test") as db:
                append_event(db, local.fed.clock.now(), RESTORED, {})
        work = Work(run, 1, Phase.TRAIN)
        refusal = Refusal(work, "StaleRound", "finished", objections=(Objection(ROUND_FINISHED, "finished"),))
        for name in "a" if is_restored else "ab":
            sites[name].say(site_message_to_pb(refusal))
            await until(lambda name=name: local.fed.participations.find(work, name).verdict != "asked")
        while is_restored and (await sites["c"].hear("assignment")).work.round < 2:
            pass
        assert states(local, run) == expected


async def test_the_lost_rounds_of_a_retired_run_are_charged_and_its_plan_keeps_its_bytes(tmp_path):
    run, tokens = await lose_rounds(tmp_path)
    with closing(sqlite3.connect(ServerHome(tmp_path / "server").database)) as db, db:
        db.execute(
            "UPDATE runs SET plan_json = json_set(plan_json, '$.protection', 'groups', '$.secure.group_size', 8)"
        )
        ((stored,),) = db.execute("SELECT plan_json FROM runs")
    async with loopback(tmp_path) as local:
        await connect(local, "a", tokens[3])
        found = local.fed.runs.find(run)
        assert (found.state, found.plan_json, states(local, run)) == ("stopped", stored, "elll")
        assert_epsilon(local, run, 4)


async def test_one_seed_gives_independent_noise_for_different_updates(tmp_path, monkeypatch):
    monkeypatch.setattr(dp_step, "fresh_secret", lambda: bytes(32))
    async with loopback(tmp_path) as local:
        site, noises = await connect(local, "a"), []
        for value in (1.0, 1.0, 2.0):
            run = await local.submit(plan(cohort={"count": 1}, **CENTRAL_DP))
            await site.upload(await site.hear("assignment"), update_bytes(value))
            noises.append(local.model((await local.ended(run)).last_sha256).trainable_D - value)
    np.testing.assert_array_equal(noises[0], noises[1])
    assert np.abs(noises[0] - noises[2]).max() > 0.1


def test_repeated_rounds_keep_the_local_buffers(tmp_path):
    def save(round):
        model = toy_model()
        model.buffers_B[:] = round
        save_local_buffers(model, tmp_path, Work("run", round, Phase.TRAIN))

    def load(round):
        return restore_local_buffers(toy_model(), tmp_path, Work("run", round, Phase.TRAIN)).buffers_B[0]

    for round in (4, 5, 6):
        save(round)
    assert load(3) == 6
    save(3)
    assert (load(4), load(7)) == (3, 3)
