"""Committee runs with real sites agree with a float64 reference, and compose with the plan's other settings."""

import committee_task as reference
import numpy as np
import pytest
from committee_federation import make_plan
from committee_task import assert_close, follow
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.protos.v1 import operations_pb2
from foedus.server.storage.audit_log import verify_audit_log

pytestmark = pytest.mark.slow


async def change(world, run, action):
    await world.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action=action))


@pytest.mark.sample
async def test_trimmed_mean_with_an_attacker_and_server_momentum(world):
    await world.set_up(5, scales={4: -1000.0})
    optimizer = {"name": "fedavgm", "momentum": 0.9, "learning_rate": 1.0}
    run = await world.submit(make_plan(rounds=2, server_optimizer=optimizer, cohort={"minimum": 5}))
    model = await world.finished(run)

    expected = follow(reference.trimmed_mean, 1, range(5), (1, 2), scales={4: -1000.0}, momentum=0.9)
    assert_close(model.trainable_D, expected)
    buffers = reference.trimmed_mean(np.array([reference.compute_buffers(index, 2) for index in range(5)]), 1)
    np.testing.assert_allclose(model.arrays()["running"], buffers, rtol=1e-6)
    assert world.notices(run)["committee_saturated"].level == "info"
    assert world.trained(run) == [[1, 2]] * 5
    assert world.fed.rounds.last(run).evaluation_metrics["loss"] > 0
    assert not world.fed.runs.store.query("SELECT 1 FROM committee_stages")
    assert not world.fed.runs.store.query("SELECT 1 FROM participations WHERE contribution IS NOT NULL")
    verify_audit_log(world.fed.runs.store)


async def test_jobs_do_not_use_up_the_members_rate_limit(world):
    """The limit does not refill, as if the rounds took no time. Each member makes 100 calls for its jobs."""
    await world.server.aclose()
    await world.start_server(limits={"calls_per_second": 1e-6, "burst": 80})
    await world.set_up(4)
    await world.finished(await world.submit(make_plan(rounds=5, evaluation={"every": 0})))
    assert not world.events("committee_job_failed")


async def test_multi_krum_excludes_and_scores_the_attacker(world):
    await world.set_up(6, scales={5: -1000.0})
    run = await world.submit(make_plan("multi-krum"))
    model = await world.finished(run)

    assert_close(model.trainable_D, follow(reference.multi_krum, 1, range(6), (1,), scales={5: -1000.0}))
    parts = world.parts(run)
    assert (parts["s5"].verdict, parts["s5"].code, parts["s5"].weight) == ("rejected", "LeftOut", 0)
    assert parts["s5"].score == max(part.score for part in parts.values())
    assert parts["s0"].weight == pytest.approx(1 / 3)
    assert world.notices(run)["committee_saturated"].level == "warning"
    median = np.median([reference.compute_buffers(index, 1) for index in range(6)], axis=0)
    np.testing.assert_allclose(model.arrays()["running"], median, rtol=1e-6)


async def test_local_buffers_and_masked_evaluation(world):
    await world.set_up(5)
    plan = make_plan("median", aggregator={"buffers": "local"}, evaluation={"protection": "masks"})
    run = await world.submit(plan)
    model = await world.finished(run)

    assert_close(model.trainable_D, follow(lambda rows, _: np.median(rows, axis=0), 1, range(5), (1,)))
    np.testing.assert_array_equal(model.arrays()["running"], 1)
    loss = np.abs(model.arrays()["weight"]).mean()
    assert world.fed.rounds.last(run).evaluation_metrics["loss"] == pytest.approx(loss, abs=1e-3)


async def test_site_with_a_non_finite_update_lowers_f(world):
    await world.set_up(5, range(4), scales={4: float("inf")})
    run = await world.submit(make_plan("krum"))
    assert_close((await world.finished(run)).trainable_D, follow(reference.krum, 0, range(4), (1,)))
    assert world.parts(run)["s4"].code == "InvalidUpdate"


async def test_asynchronous_buffer_discounts_stale_updates(world):
    await world.set_up(5)
    late = world.hold(4)
    plan = make_plan(rounds=2, coordinator="asynchronous", buffer={"size": 4}, evaluation={"every": 0})
    run = await world.submit(plan)
    await world.until(lambda: world.count_accepted(run, Stage.RANGES) or world.events("committee_job_finished"))
    world.hold(3)
    late.unlink()
    model = await world.finished(run)

    first = follow(reference.trimmed_mean, 1, range(4), (1,))
    rows = [reference.compute_step(first, index, 2) for index in range(3)]
    rows.append(reference.compute_step(reference.start_values(), 4, 1) / np.sqrt(2))
    assert_close(model.trainable_D, first + reference.trimmed_mean(np.array(rows), 1))
    assert world.trained(run) == [[1, 2]] * 3 + [[1], [1]]


async def test_run_waits_for_a_committee_and_says_what_to_do(world):
    await world.enrol(5)
    await world.start(range(4))
    run = await world.submit(make_plan())
    await world.waits(run, "foedus roster sign")
    world.sign(range(1, 5))
    assert "s4 (not connected)" in await world.waits(run, "the committee needs 4 candidates, and 3 can serve")
    await world.start([4])
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(5), (1,)))


async def test_pause_resume_extend_and_delete(world):
    await world.set_up(4)
    run = await world.submit(make_plan(cohort={"quorum": 4}))
    await world.until(lambda: world.events("round_uploads_fixed"))
    await change(world, run, "pause")
    await change(world, run, "resume")
    await world.finished(run)
    await world.local.operator().ExtendRun(operations_pb2.ExtendRunRequest(run=run, rounds=1))
    model = await world.finished(run)
    assert_close(model.trainable_D, follow(reference.trimmed_mean, 1, range(4), (1, 2)))
    assert world.trained(run) == [[1, 2]] * 4

    world.fed.committee.save_failures(run, [])
    await world.local.operator().DeleteRun(operations_pb2.RunRequest(run=run))
    assert not world.fed.runs.store.query("SELECT 1 FROM committee_failures")
