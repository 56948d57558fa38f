"""A run continues from a stage that was stored under a protocol or a rule that the members refuse."""

from dataclasses import replace

import pytest
from committee_federation import make_plan
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.server.protection.committee import collection

pytestmark = [pytest.mark.slow, pytest.mark.sample]


def retire(world, stage, what):
    """Rewrite a stored stage as one of protocol 1, or of a rule without a version."""
    sql, value = "UPDATE committee_stages SET version = ?", 1
    if what == "rule":
        sql, value = "UPDATE committee_stages SET descriptor = ?", replace(stage.descriptor, rule_version=0).to_bytes()
    with world.fed.runs.store.transaction("a test") as db:
        db.execute(sql, (value,))


@pytest.mark.parametrize("what", ["protocol", "rule"])
@pytest.mark.parametrize(("is_fixed", "states"), [(False, ["evaluated"]), (True, ["spent", "evaluated"])])
async def test_no_site_trains_a_round_twice(world, monkeypatch, what, is_fixed, states):
    collect, retired = collection._collect_stage, []

    async def interrupt(fed, run, round, stage, on_failure):
        if retired or stage.descriptor.stage is Stage.RANGES:
            return await collect(fed, run, round, stage, on_failure)
        retired.append(stage)
        if is_fixed:
            await collect(fed, run, round, stage, on_failure)
        retire(world, stage, what)
        return collection.open_stage(fed, run, round)  # as after a restart

    monkeypatch.setattr(collection, "_collect_stage", interrupt)
    await world.set_up(4)
    run = await world.submit(make_plan("agreement", evaluation={"every": 0}))
    await world.finished(run)
    assert [round.state for round in world.fed.rounds.all(run)] == states
    assert world.trained(run) == [list(range(1, len(states) + 1))] * 4
    sums = [event["round"] for event in world.events("committee_job_finished") if event["stage"] == "update"]
    assert sums == [len(states)]
    assert not world.events("committee_job_failed")
