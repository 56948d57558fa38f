"""Amendment of runs without secure aggregation: state, the open round, restarts and the commands."""

import asyncio
import json

import foedus
import numpy as np
import pytest
import quadratic_task
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError, RunStateError
from foedus.extensions.no_code.submission import find_unfinished
from foedus.protos.messages import Phase, Work
from foedus.protos.v1 import operations_pb2 as pb
from foedus.server.storage.audit_log import verify_audit_log
from gossip_sites import gossip, gossiping
from loopback import RawSite, loopback, plan, typed, update_bytes
from real_sites import enrolled, serving
from stub_calls import amend

EXAMPLES = {"a": 10, "b": 200, "c": 30, "d": 400, "e": 50}


def draw(name, number):
    return np.random.default_rng([ord(name), number]).normal(size=4).astype(np.float32)


async def connect(local, names):
    sites = {name: local.site(name) for name in names}
    for site in sites.values():
        await site.connect()
    return sites


async def hear(site, number):
    """Return the site's next assignment for a round."""
    while (assignment := await site.hear("assignment")).work.round != number:
        pass
    return assignment


async def deliver(site, assignment):
    data = draw(site.name, assignment.work.round).tobytes() + update_bytes(0)[16:]
    return await site.upload(assignment, data, num_examples=EXAMPLES[site.name])


async def answer(sites, names, number):
    for name in names:
        assert (await deliver(sites[name], await hear(sites[name], number))).accepted


async def change(local, run, **changes):
    return (await typed(amend(local.operator(), run, **changes))).amendment


async def invoke(local, *words):
    environment = {"FOEDUS_OPERATOR": str(local.home.operator)}
    return await asyncio.to_thread(CliRunner().invoke, root, ["run", *map(str, words)], env=environment)


async def finish(local, run):
    shown = await local.ended(run)
    assert shown.state == "finished", shown.reason
    return shown


def follow_adam(cohorts):
    """Return the model after FedAdam (Reddi et al. 2021, algorithm 2) with these sites in each round."""
    model, first, second = np.zeros(4), np.zeros(4), np.full(4, 1e-3**2)
    for number, names in enumerate(cohorts, 1):
        mean = np.average([draw(name, number) for name in names], 0, [EXAMPLES[name] for name in names])
        first, second = 0.9 * first + 0.1 * mean, 0.99 * second + 0.01 * mean**2
        model += 0.1 * first / (np.sqrt(second) + 1e-3)
    return model


async def test_an_amended_run_keeps_its_optimizer_state_across_a_restart(tmp_path):
    wanted = plan(rounds=4, cohort={"minimum": 4, "exclude": ["e"]}, server_optimizer={"name": "fedadam"})
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abcde")
        run = await local.submit(wanted)
        await answer(sites, "abcd", 1)
        await answer(sites, "ad", 2)  # the update of d is discarded
        result = await invoke(local, "amend", run[:6], "--remove-site", "d")
        assert result.stdout == f"run {run} is amended and running\n"
        assert "removed d; changed cohort.minimum from 4 to 3." in result.stderr
    async with loopback(tmp_path) as local:
        for name, site in sites.items():
            site.credentials.address = local.address
            sites[name] = RawSite(name, local.open(site.credentials), site.credentials)
            await sites[name].connect()
        await answer(sites, "bc", 2)
        await answer(sites, "ab", 3)
        client = await asyncio.to_thread(foedus.connect, local.home.operator)
        amended = await asyncio.to_thread(client.amend, run, add_sites=["e"], deadline_seconds=500)
        assert amended.plan["cohort"]["exclude"] == ["d"]
        await answer(sites, "c", 3)
        last = await hear(sites["e"], 4)
        assert last.deadline_seconds == 500
        await deliver(sites["e"], last)
        await answer(sites, "abc", 4)
        shown = await finish(local, run)
        expected = follow_adam(["abcd", "abc", "abc", "abce"])
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, expected, rtol=1e-5)
        verify_audit_log(local.fed.runs.store)
        entries = local.fed.runs.store.query("SELECT fields FROM events WHERE name = 'run_amended' ORDER BY seq")
        (operator,) = [member.name for member in local.fed.registry.members() if member.role == "operator"]
    assert json.loads(entries[0]["fields"]) == {
        "run": run,
        "actor": f"operator:{operator}",
        "operator": operator,
        "added": [],
        "removed": ["d"],
        "changes": {"cohort.minimum": [4, 3]},
    }
    assert {one.site: one.share for one in shown.sites} == {"a": 1, "b": 1, "c": 1, "d": 0.25, "e": 0.25}
    assert [one.site for one in shown.sites if one.status == "removed"] == ["d"]
    assert [notice.code for notice in shown.notices if notice.code.startswith("amended")] == [
        "amended_001",
        "amended_002",
    ]


async def test_a_round_closes_without_the_removed_site_and_refuses_its_upload(tmp_path):
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        run = await local.submit(plan(rounds=2, cohort={"minimum": 3, "late": "keep"}))
        await answer(sites, "ab", 1)
        assignment = await hear(sites["c"], 1)
        await change(local, run, remove_sites=["c"])
        assert "removed" in (await sites["c"].hear("release")).reason
        assert not (await deliver(sites["c"], assignment)).accepted
        await answer(sites, "ab", 2)
        assert [round.num_sites for round in (await finish(local, run)).rounds] == [2, 2]


async def test_a_waiting_run_goes_on_once_the_revoked_site_is_removed(tmp_path):
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        local.site("d")
        run = await local.submit(plan(cohort={"minimum": 4}))
        await local.operator().ChangeSite(pb.ChangeSiteRequest(name="d", action="revoke"))
        assert "waiting" in local.fed.runs.find(run).reason
        await change(local, run, remove_sites=["d"])
        await answer(sites, "abc", 1)
        assert (await finish(local, run)).reason == ""


@pytest.mark.parametrize("state", ["paused", "failed"])
async def test_a_paused_or_failed_run_is_amended_and_then_resumed(tmp_path, state):
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        run = await local.submit(plan(cohort={"minimum": 3}))
        await answer(sites, "ab", 1)
        if state == "paused":
            await local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="pause"))
        else:
            await local.operator().ChangeSite(pb.ChangeSiteRequest(name="c", action="revoke"))
            await local.ended(run)
        result = await invoke(local, "amend", run, "--remove-site", "c", "--watch")
        assert f"is amended and {state}; continue it with 'foedus run resume {run}'" in result.stdout
        await local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="resume"))
        assert (await finish(local, run)).rounds[0].num_sites == 2


async def test_a_lower_quorum_and_deadline_apply_to_the_open_round(tmp_path):
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        run = await local.submit(plan(cohort={"minimum": 3, "deadline_seconds": 3600}))
        await answer(sites, "ab", 1)
        await change(local, run, quorum=2, limits={"deadline_seconds": 0.05})
        assert (await finish(local, run)).rounds[0].num_sites == 2


async def test_a_sampled_site_is_replaced_without_using_up_a_retry(tmp_path):
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        run = await local.submit(plan(cohort={"count": 2}))  # with max_failed_rounds = 0
        while not (parts := local.fed.participations.in_phase(run, 1, Phase.TRAIN)):
            await asyncio.sleep(0.01)
        await change(local, run, remove_sites=[parts[0].site])
        await answer(sites, sorted(sites.keys() - {parts[0].site}), 1)
        assert (await finish(local, run)).rounds[0].num_sites == 2


async def test_an_asynchronous_run_discards_the_buffered_update_of_a_removed_site(tmp_path):
    wanted = plan(coordinator="asynchronous", buffer={"size": 3}, cohort={"minimum": 3})
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        run = await local.submit(wanted)
        await answer(sites, "ac", 1)
        assert "buffer.size from 3 to 2" in (await change(local, run, remove_sites=["c"])).text
        await answer(sites, "b", 1)
        shown = await finish(local, run)
        assert {one.site: one.num_counted for one in shown.sites} == {"a": 1, "b": 1, "c": 0}
        expected = np.average([draw("a", 1), draw("b", 1)], 0, [EXAMPLES["a"], EXAMPLES["b"]])
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, expected, rtol=1e-5)


async def test_central_dp_divides_a_closed_round_by_its_own_count(tmp_path):
    privacy = {"unit": "site", "noise_multiplier": 1e-3, "clip_norm": 2.0}
    wanted = plan(rounds=2, cohort={"count": 3}, privacy=privacy, aggregator={"buffers": "local"})
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        run = await local.submit(wanted)
        assignments = {name: await hear(site, 1) for name, site in sites.items()}
        await local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="pause"))
        for name, site in sites.items():
            await site.upload(assignments[name], update_bytes(0.5))
        local.fed.rounds.close(run, 1, {}, bytes(32))
        assert "whose update may still count" in (await change(local, run, remove_sites=["c"])).text
        await local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="resume"))
        for name in "ab":
            await sites[name].upload(await hear(sites[name], 2), update_bytes(0.25))
        shown = await finish(local, run)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, 0.5 + 0.25, atol=0.01)
    assert [{part.weight for part in round.participations} for round in shown.rounds] == [{1 / 3}, {1 / 2}]
    assert 0 < shown.rounds[0].site_epsilon < shown.rounds[1].site_epsilon


async def test_a_refused_amendment_changes_nothing(tmp_path):
    async with loopback(tmp_path) as local:
        sites = await connect(local, "abc")
        await local.site("other").connect("another-task")
        local.site("gone")
        await local.operator().ChangeSite(pb.ChangeSiteRequest(name="gone", action="revoke"))
        wanted = plan(cohort={"minimum": 3}, aggregator={"name": "trimmed-mean", "f": 1})
        run = await local.submit(wanted)
        await answer(sites, "ab", 1)

        def read_state():
            entries = local.fed.runs.store.query("SELECT 1 FROM events WHERE name = 'run_amended'")
            part = local.fed.participations.find(Work(run, 1, Phase.TRAIN), "c")
            return local.fed.runs.find(run).plan, dict(local.fed.run_sites.all(run)), part, len(entries)

        before = read_state()
        for changes, cause in [
            ({"remove_sites": ["c"]}, "could not continue with 2 sites"),
            ({"remove_sites": ["a", "b", "c"]}, "no site left"),
            ({"remove_sites": ["cc"]}, "no site 'cc'"),
            ({"remove_sites": ["c"], "add_sites": ["c"]}, "both"),
            ({"add_sites": ["a"]}, "already takes part"),
            ({"add_sites": ["gone"]}, "revoked"),
            ({"add_sites": ["other"]}, "does not offer"),
            ({"limits": {"deadline_seconds": 120}}, "changes nothing"),
        ]:
            with pytest.raises(ConfigError, match=cause) as refusal:
                await change(local, run, **changes)
            assert refusal.value.hint
        assert (await invoke(local, "amend", run)).exit_code == 2
        assert read_state() == before
        await answer(sites, "c", 1)
        await finish(local, run)
        with pytest.raises(RunStateError, match="finished"):
            await change(local, run, quorum=3)


async def test_a_repeated_tabular_submission_finds_its_amended_run(tmp_path):
    async with loopback(tmp_path) as local:
        run = await local.submit()
        submitted = local.fed.runs.find(run).plan
        await change(local, run, limits={"deadline_seconds": 600})
        assert (await find_unfinished(local.operator(), submitted)).id == run
        assert await find_unfinished(local.operator(), submitted.model_copy(update={"rounds": 2})) is None


@pytest.mark.slow
async def test_a_gossip_run_goes_on_without_a_removed_site(tmp_path):
    async with loopback(tmp_path) as local, gossiping(local, {"a": 1, "b": 3, "c": 8}):
        run = await local.submit(gossip(rounds=6, cohort={"minimum": 3}))
        while local.fed.rounds.last(run) is None:
            await asyncio.sleep(0.01)
        await change(local, run, remove_sites=["c"])
        shown = await finish(local, run)
    with_c = {one.site: one.num_counted for one in shown.sites}["c"]
    assert 1 <= with_c < 6
    assert shown.curve("auc")[-1][1] == pytest.approx(4 * with_c + 2 * (6 - with_c))  # the mean of all models


@pytest.mark.slow
async def test_scaffold_converges_to_the_optimum_of_the_remaining_sites(tmp_path):
    sizes = [130, 200, 500]
    source = "import quadratic_task\ntoy = quadratic_task.make({}, {}, {!r})\n"
    settings = {"algorithm": {"name": "scaffold", "patience": 1000}, "training": {"steps": 10, "learning_rate": 0.05}}
    (gate := tmp_path / "hold-s0-3").touch()
    async with loopback(tmp_path) as local:
        sources = [source.format(index, size, str(tmp_path)) for index, size in enumerate(sizes)]
        homes = [await enrolled(local, f"s{index}", source=text) for index, text in enumerate(sources)]
        async with serving(local, *homes):
            wanted = plan(rounds=25, cohort={"minimum": 3}, **settings)
            run = await local.submit(wanted, quadratic_task.make().initial(0))
            while local.fed.rounds.find(run, 3) is None:
                await asyncio.sleep(0.01)
            await change(local, run, remove_sites=["s2"])
            gate.unlink()
            shown = await finish(local, run)
        np.testing.assert_allclose(
            local.model(shown.last_sha256).trainable_D, quadratic_task.solve(sizes[:2]), atol=2e-3
        )
    assert any("s2 was removed from the run" in notice.text for notice in shown.notices)
