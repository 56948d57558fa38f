"""Server crash recovery under virtual time: a crash at any moment leaves the run's final model unchanged."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest
from foedus.plan import Buffer, Cohort, Plan
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import Fleet, Line, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import TimedRun
from pulls import pulling, pulls

FLEET = Fleet(Machine(step_seconds=1.0, line=Line(1000, 500, 0.1), drop_out=0.05), spread=1.0)
PLANS = {
    "synchronous": pulling(4, cohort=Cohort(count=4)),
    "asynchronous": pulling(5, coordinator="asynchronous", buffer=Buffer(size=4)),
    "asynchronous, not evaluated": pulling(10, evaluated=0, coordinator="asynchronous", buffer=Buffer(size=4)),
}


def history(plan: Plan, crashes: list[float], down_seconds: float = 0.0) -> TimedRun:
    async def main() -> TimedRun:
        async with VirtualFederation(pulls(10), FLEET, seed=1) as federation:
            run = asyncio.create_task(federation.run(plan))
            for moment in crashes:
                await asyncio.sleep(moment - asyncio.get_running_loop().time())
                await federation.crash(down_seconds)
            return await run

    return run_virtually(main())


@pytest.mark.slow
@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_a_killed_server_comes_to_the_same_model(plan: Plan) -> None:
    whole = history(plan, [])
    assert whole.run.state is RunState.FINISHED
    arrivals = sorted({stint.ended for stint in whole.stints if stint.doing == "upload"})
    moments = [(one + next) / 2 for one, next in pairwise(arrivals)]  # of an update that has come, and not all have
    moments = moments[:: len(moments) // 5]
    for crashes in (*([moment] for moment in moments), moments):
        resumed = history(plan, crashes)
        assert (resumed.model_sha256, resumed.seconds) == (whole.model_sha256, whole.seconds), crashes


def test_sites_go_on_without_a_server_and_find_the_next_one() -> None:
    whole = history(PLANS["synchronous"], [])
    resumed = history(PLANS["synchronous"], [whole.seconds / 3], down_seconds=1000.0)
    assert resumed.run.state is RunState.FINISHED
    assert resumed.seconds > 1000.0
