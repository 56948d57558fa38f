"""Amendment of runs with secure aggregation, at each point of a round, with real sites."""

import asyncio
import random

import committee_task
import numpy as np
import pytest
from committee_federation import Consortium, make_plan
from foedus.errors import ConfigError, RunStateError
from foedus.plan import Plan
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.protos.messages import Phase, Work
from foedus.protos.v1 import operations_pb2 as pb
from foedus.server.rounds.retries import pause_run
from loopback import plan, typed
from stub_calls import amend

pytestmark = pytest.mark.slow

MOMENTUM = {"name": "fedavgm", "momentum": 0.5}


def mean(rows, _f):
    return rows.mean(axis=0)


def follow(rule, cohorts):
    """Return the trainable values after server momentum, with the sites of these indices in each round."""
    values, velocity = committee_task.start_values(), 0.0
    for number, indices in enumerate(cohorts, 1):
        rows = np.array([committee_task.compute_step(values, index, number) for index in indices])
        velocity = 0.5 * velocity + rule(rows, 1)
        values = values + velocity
    return values


def masked(**settings):
    wanted = plan(rounds=2, protection="masks", server_optimizer=MOMENTUM, **settings)
    return type(wanted).model_validate(wanted.model_dump(exclude={"max_failed_rounds", "defaulted"}))


async def change(world, run, **changes):
    return (await typed(amend(world.local.operator(), run, **changes))).amendment


async def count(world, run):
    return [one.num_counted for one in (await world.local.show(run)).sites]


async def hold_after_uploads(world, run, num_uploads):
    def has_uploads():
        session = world.fed.secagg.find(Work(run, 1, Phase.TRAIN))
        return session is not None and len(session.masked) == num_uploads

    await world.until(has_uploads)


@pytest.mark.sample("new-attempt")
@pytest.mark.parametrize(
    ("cohort", "attempt"), [({"minimum": 4}, 2), ({"minimum": 4, "quorum": 3}, 1)], ids=["new-attempt", "dropout"]
)
async def test_masks_leave_out_a_removed_site_that_has_not_uploaded(tmp_path, cohort, attempt):
    async with Consortium(tmp_path) as world:
        await world.set_up(4)
        world.hold(3)
        run = await world.submit(masked(cohort=cohort))
        await hold_after_uploads(world, run, 3)
        await change(world, run, remove_sites=["s3"])
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(mean, [range(3), range(3)]))
        assert world.fed.rounds.find(run, 1).attempt == attempt
        assert world.trained(run)[:3] == [[1, 2]] * 3  # nobody trains twice


async def test_a_session_keeps_a_masked_update_and_its_deadline_across_a_restart(tmp_path):
    async with Consortium(tmp_path) as world:
        await world.set_up(4)
        held = world.hold(0)
        run = await world.submit(masked(cohort={"minimum": 4}))
        await hold_after_uploads(world, run, 3)
        notice = await change(world, run, remove_sites=["s3"], limits={"deadline_seconds": 77.5})
        assert "under way with s3" in notice.text
        await world.stop(0)  # it joins the session again with the assignment that the next server sends
        await world.server.aclose()
        await world.start_server()
        held.unlink()
        await world.start([0])
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(mean, [range(4), range(3)]))
        assert world.fed.rounds.find(run, 1).attempt == 1


async def test_a_session_that_is_unmasking_is_never_restarted(tmp_path, monkeypatch):
    async with Consortium(tmp_path) as world:
        await world.set_up(4)
        sessions, close = type(world.fed.secagg), type(world.fed.secagg).close

        def pause_at_unmasking(self, work):
            session = close(self, work)
            if session.state.revealing and work.round == 1:
                pause_run(world.fed, world.fed.runs.find(work.run), "a test")
            return session

        monkeypatch.setattr(sessions, "close", pause_at_unmasking)
        run = await world.submit(masked(cohort={"minimum": 4}))
        await world.waits(run, "a test")
        await change(world, run, remove_sites=["s3"], quorum=3)
        await world.local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="resume"))
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(mean, [range(4), range(3)]))
        assert world.fed.rounds.find(run, 1).attempt == 1


async def test_a_lower_quorum_ends_the_wait_of_a_session(tmp_path):
    async with Consortium(tmp_path) as world:
        await world.set_up(4)
        world.hold(3)
        run = await world.submit(masked(cohort={"minimum": 4}))
        await hold_after_uploads(world, run, 3)
        await change(world, run, quorum=3, limits={"deadline_seconds": 3})
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(mean, [range(3), range(3)]))


async def test_a_site_refuses_an_amendment_that_its_policy_forbids(tmp_path):
    async with Consortium(tmp_path) as world:
        await world.set_up(4)
        policy = world.homes["s0"].policy
        policy.write_text("smallest_cohort = 4\n" + policy.read_text())
        held = world.hold(0)
        run = await world.submit(masked(cohort={"minimum": 4}))
        await hold_after_uploads(world, run, 3)
        await change(world, run, remove_sites=["s3"])
        held.unlink()
        await world.until(lambda: "s0" in world.fed.runs.find(run).reason and world.fed.rounds.last_model(run))
        assert world.trained(run)[0] == [1]
        await change(world, run, add_sites=["s3"], quorum=4)
        if world.fed.runs.find(run).state == "failed":
            await world.local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="resume"))
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(mean, [range(4), range(4)]))


@pytest.mark.parametrize("protection", ["masks", "committee"])
async def test_an_asynchronous_run_drops_the_prepared_update_of_a_removed_site(tmp_path, protection):
    settings = {"coordinator": "asynchronous", "buffer": {"size": 5}, "cohort": {"minimum": 5}}
    wanted = masked(**settings) if protection == "masks" else make_plan(rounds=2, server_optimizer=MOMENTUM, **settings)
    async with Consortium(tmp_path) as world:
        await world.set_up(5, range(4))
        held = world.hold(0)
        run = await world.submit(wanted)
        await world.until(lambda: len(world.events("work_accepted")) == 4)
        await change(world, run, remove_sites=["s4"])
        held.unlink()
        model = await world.finished(run)
        rule = mean if protection == "masks" else committee_task.trimmed_mean
        committee_task.assert_close(model.trainable_D, follow(rule, [range(4), range(4)]))
        assert await count(world, run) == [2, 2, 2, 2, 0]


async def test_a_committee_round_leaves_out_a_removed_site_until_its_uploads_are_fixed(tmp_path):
    async with Consortium(tmp_path) as world:
        await world.set_up(5, range(4))
        held = world.hold(0)
        run = await world.submit(make_plan(rounds=2, server_optimizer=MOMENTUM, cohort={"minimum": 5, "quorum": 5}))
        await world.until(lambda: world.count_accepted(run, Stage.RANGES) == 4)
        await change(world, run, remove_sites=["s4"])
        held.unlink()
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(committee_task.trimmed_mean, [range(4), range(4)]))


@pytest.mark.parametrize("stage", list(Stage))
async def test_a_committee_finishes_with_its_fixed_uploads(tmp_path, monkeypatch, stage):
    async with Consortium(tmp_path) as world:
        await world.set_up(5, range(4))
        records, fix_uploads = type(world.fed.committee), type(world.fed.committee).fix_uploads

        def pause_once_fixed(self, work, *arguments):
            fixed = fix_uploads(self, work, *arguments)
            if (work.round, fixed.descriptor.stage) == (1, stage):
                pause_run(world.fed, world.fed.runs.find(work.run), "a test")
            return fixed

        monkeypatch.setattr(records, "fix_uploads", pause_once_fixed)
        run = await world.submit(make_plan(rounds=2, server_optimizer=MOMENTUM, cohort={"minimum": 5, "quorum": 5}))
        await world.waits(run, "a test")
        await change(world, run, remove_sites=["s4"])
        await world.local.operator().ChangeRun(pb.ChangeRunRequest(run=run, action="resume"))
        model = await world.finished(run)
        committee_task.assert_close(model.trainable_D, follow(committee_task.trimmed_mean, [range(5), range(4)]))
        assert [len(fixed["sites"]) for fixed in world.events("round_uploads_fixed")] == [5, 5, 4, 4]


@pytest.mark.parametrize("protection", ["none", "masks", "committee"])
async def test_a_site_can_leave_and_return_at_any_moment(tmp_path, protection):
    settings = {"rounds": 8, "server_optimizer": MOMENTUM, "cohort": {"minimum": 5, "quorum": 5}}
    rule = committee_task.trimmed_mean if protection == "committee" else mean
    async with Consortium(tmp_path) as world:
        await world.set_up(5, range(4))
        name = "trimmed-mean" if protection == "committee" else "mean"
        wanted = make_plan(**settings).model_dump(exclude={"aggregator", "secure"}) | {"protection": protection}
        run = await world.submit(Plan(**wanted, aggregator={"name": name, "f": 1 if name != "mean" else None}))
        for turn in range(12):
            # Each amendment follows a random number of the run's steps, and some are followed by a restart.
            steps, store = random.randrange(1, 16), world.fed.runs.store
            ((start,),) = store.query("SELECT max(seq) FROM events")
            while store.query("SELECT max(seq) FROM events")[0][0] < start + steps:
                if world.fed.runs.find(run).state.terminal:
                    break
                await asyncio.sleep(0.002)
            try:
                await change(
                    world, run, **({"add_sites": ["s4"], "quorum": 5} if turn % 2 else {"remove_sites": ["s4"]})
                )
            except RunStateError:  # the run has finished
                break
            if turn % 5 == 2:
                await world.server.aclose()
                await world.start_server()
        model = await world.finished(run)
        rounds = (await world.local.show(run)).rounds
    cohorts = [[int(part.site[1]) for part in round.participations if part.counted_in] for round in rounds]
    assert turn >= 2
    assert all(cohort[:4] == [0, 1, 2, 3] for cohort in cohorts)
    committee_task.assert_close(model.trainable_D, follow(rule, cohorts))


async def test_a_site_outside_the_roster_cannot_be_added(tmp_path):
    async with Consortium(tmp_path) as world:
        await world.set_up(3, started=[0])
        run = await world.submit(masked(cohort={"minimum": 3}))
        world.local.site("new")
        with pytest.raises(ConfigError, match="roster"):
            await change(world, run, add_sites=["new"])
