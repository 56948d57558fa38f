"""Once a round is over, no candidate's disk has a key that opens its uploads."""

import shutil

import committee_task as reference
import pytest
from committee_federation import make_plan
from committee_task import assert_close, follow
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.privacy.secagg.crypto.keys import public_key
from foedus.privacy.secrets import Secret
from foedus.protos.v1 import operations_pb2
from foedus.server.protection.committee import substitution
from foedus.server.secagg_state.identity import ServerIdentity

pytestmark = pytest.mark.slow

UNEVALUATED = {"evaluation": {"every": 0}}


@pytest.fixture
def jobs(monkeypatch):
    """The descriptor of each job so far."""
    seen, run_job = [], substitution.run_job
    monkeypatch.setattr(
        substitution, "run_job", lambda fed, job, *rest: seen.append(job.descriptor) or run_job(fed, job, *rest)
    )
    return seen


def steal(world, descriptor):
    """The candidates whose key for this descriptor a thief of all disks obtains."""
    found = set()
    for home in world.homes.values():
        try:
            files = [path.read_bytes() for path in home.path.glob("peers/*keys/[0-9]*")]
        except FileNotFoundError:
            return steal(world, descriptor)
        found |= {public_key(Secret(content)) for content in files if len(content) == 32}
    found |= set(ServerIdentity(world.local.home, "hearts").keys.list_public())
    return {record.site for record in descriptor.candidates if record.exchange_key in found}


async def hold_second_round(world, jobs):
    """Submit a run of three sites and the server, and return it once round 2 waits for site 0."""
    await world.set_up(3)
    run = await world.submit(make_plan(rounds=2, **UNEVALUATED))
    await world.until(lambda: any(each.stage is Stage.UPDATE for each in jobs))
    hold = world.hold(0)
    await world.until(lambda: world.count_accepted(run, Stage.RANGES, 2) == 2)
    return run, hold


@pytest.mark.sample
async def test_keys_are_erased_when_their_round_is_over_and_not_before(world, jobs):
    run, hold = await hold_second_round(world, jobs)
    second = world.fed.committee.current(run, 2).descriptor
    await world.fed.runs.store.flush()
    await world.until(lambda: not any(steal(world, each) for each in jobs), seconds=10)
    assert steal(world, second) == {"s0", "s1", "s2", "@server"}

    hold.unlink()
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(3), (1, 2)))
    await world.until(lambda: not any(steal(world, each) for each in jobs), seconds=10)
    assert len(world.events("committee_stage_opened")) == 4, "no site had to upload again"


async def test_stopping_a_run_erases_the_keys_of_its_open_round_also_at_an_offline_site(world, jobs):
    run, _ = await hold_second_round(world, jobs)
    second = world.fed.committee.current(run, 2).descriptor
    await world.stop(1)
    await world.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action="stop"))
    await world.until(lambda: steal(world, second) == {"s1"})
    await world.start([1])
    await world.until(lambda: not steal(world, second))


@pytest.mark.parametrize("lost", ["nothing", "site", "server"])
async def test_fixed_round_survives_restarts_and_is_aborted_if_a_key_is_gone(world, monkeypatch, lost):
    await world.set_up(3)
    run_job = substitution.run_job

    async def pause_once(fed, job, *others):
        if job.descriptor.stage is Stage.UPDATE:
            monkeypatch.undo()
            await world.stop(0)
        return await run_job(fed, job, *others)

    monkeypatch.setattr(substitution, "run_job", pause_once)
    run = await world.submit(make_plan(**UNEVALUATED))
    await world.waits(run, "waiting for committee candidates s0")
    await world.server.aclose()
    if lost != "nothing":
        shutil.rmtree((world.homes["s0"] if lost == "site" else world.local.home).committee_keys)
    await world.start_server()
    await world.start([0])

    rounds = (1,) if lost == "nothing" else (2,)
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(3), rounds))
    assert lost == "nothing" or "exchange key" in world.notices(run)["committee_lost"].text
