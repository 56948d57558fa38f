"""A round whose fixed uploads no committee can open is aborted if that is safe, and otherwise ends the run."""

import committee_task as reference
import numpy as np
import pytest
from committee_federation import make_plan
from committee_task import assert_close, follow
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.protos.v1 import operations_pb2
from foedus.server.protection.committee import jobs, substitution
from foedus.server.protection.committee.candidates import describe_missing_committee
from opt_outs import set_policy
from real_sites import sign_roster

pytestmark = pytest.mark.slow

STRICT = 'protections = ["committee"]\n'
UNEVALUATED = {"evaluation": {"every": 0}}


@pytest.fixture
def before_job(monkeypatch):
    """Maps a stage to a coroutine function that runs once, when the stage's uploads are fixed."""
    actions, run_job = {}, substitution.run_job

    async def interrupted(fed, job, *others):
        if action := actions.pop(job.descriptor.stage, None):
            await action()
        return await run_job(fed, job, *others)

    monkeypatch.setattr(substitution, "run_job", interrupted)
    return actions


def make_strict(world, indices):
    for index in indices:
        set_policy(world.homes[f"s{index}"], STRICT)


async def revoke(world, index):
    await world.stop(index)
    request = operations_pb2.ChangeSiteRequest(name=f"s{index}", action="revoke")
    await world.local.operator().ChangeSite(request)


def list_states(world, run):
    return [round.state for round in world.fed.rounds.all(run)]


async def test_only_a_member_that_has_been_connected_is_proposed_for_replacement(world):
    await world.set_up(4, started=range(3))
    assert describe_missing_committee(world.fed).endswith("may still be starting")
    await world.impersonate(3)
    assert "--replace s3" in describe_missing_committee(world.fed)


@pytest.mark.sample("update")
@pytest.mark.parametrize("stage", Stage, ids=lambda stage: stage.name.lower())
async def test_run_continues_once_the_server_replaces_a_revoked_member(world, before_job, stage):
    await world.set_up(4)
    before_job[stage] = lambda: revoke(world, 3)
    run = await world.submit(make_plan(rounds=2, **UNEVALUATED))
    await world.waits(run, "'foedus roster sign --replace s3'")
    sign_roster(world.local, world.operator, members=["@server"])
    world.fed.feed.publish("roster_published")

    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(3), (2,)))
    assert list_states(world, run) == ["spent", "evaluated"]
    assert "s3 (revoked)" in world.notices(run)["committee_lost"].text


async def test_run_waits_for_an_offline_member_until_the_roster_replaces_it(world, before_job, monkeypatch):
    monkeypatch.setattr(jobs, "RECONNECT_SECONDS", 0.5)
    await world.set_up(6, range(4))
    before_job[Stage.UPDATE] = lambda: world.stop(3)
    run = await world.submit(make_plan(**UNEVALUATED))
    await world.waits(run, "waiting for committee candidates s3")
    world.clock.skipped += 121
    await world.waits(run, "retry")
    assert list_states(world, run) == ["closed"]
    world.sign((0, 1, 2, 4))
    await world.until(lambda: "spent" in list_states(world, run))
    await world.start([3])
    model = await world.finished(run)
    sites = [int(site[1:]) for site, part in world.parts(run, 2).items() if part.verdict == "accepted"]
    assert_close(model.trainable_D, follow(reference.trimmed_mean, 1, sites, (2,)))


async def test_strict_sites_continue_if_only_their_ranges_were_shared(world, before_job):
    await world.set_up(6, range(4))
    make_strict(world, range(6))

    async def replace_member():
        await revoke(world, 3)
        world.sign((0, 1, 2, 4))

    before_job[Stage.RANGES] = replace_member
    run = await world.submit(make_plan(cohort={"minimum": 5}, secure={"min_sites": 5}, **UNEVALUATED))
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, (0, 1, 2, 4, 5), (2,)))


@pytest.mark.sample
async def test_run_ends_if_a_strict_site_has_shared_its_update(world, before_job):
    await world.set_up(7, range(4))
    make_strict(world, [5])
    before_job[Stage.UPDATE] = lambda: revoke(world, 3)
    run = await world.submit(make_plan(**UNEVALUATED))
    await world.until(lambda: world.fed.runs.find(run).state == "failed" or "spent" in list_states(world, run))
    assert list_states(world, run) == ["closed"]
    reason = world.fed.runs.find(run).reason
    assert all(text in reason for text in ("s3 (revoked)", "policy of s5 forbids", "submit a new run"))
    assert world.trained(run) == [[1]] * 7


async def test_members_that_have_seen_a_newer_roster_do_not_block_the_run(world, before_job):
    await world.set_up(5)

    async def finish_another_run():
        world.sign()
        await world.finished(await world.submit(make_plan(**UNEVALUATED), seed=1))

    before_job[Stage.UPDATE] = finish_another_run
    run = await world.submit(make_plan(**UNEVALUATED))
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(5), (2,)))
    assert "outdated roster" in world.notices(run)["committee_lost"].text


async def test_asynchronous_run_continues_with_a_new_committee(world, before_job):
    await world.set_up(6, range(4))

    async def replace_member():
        await revoke(world, 3)
        world.sign((0, 1, 2, 4))

    before_job[Stage.UPDATE] = replace_member
    run = await world.submit(make_plan(rounds=3, coordinator="asynchronous", buffer={"size": 5}, **UNEVALUATED))
    model = await world.finished(run)
    assert list_states(world, run)[0] == "spent"
    assert np.linalg.norm(model.trainable_D) < np.linalg.norm(reference.start_values())
