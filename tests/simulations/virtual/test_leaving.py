"""Sites that leave or crash during a gossip run: no contribution to the mean is lost or counted twice."""

from __future__ import annotations

import asyncio
from math import inf
from random import Random
from typing import Any

import numpy as np
import pytest
from foedus import ArrayTask
from foedus.aggregators.gossip.topology import choose_cyclic_site
from foedus.plan import Cohort, Gossip
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import Fleet, Line, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import TimedRun
from pulls import SIZE, pulling

SITES = "abcd"  # they bring 1, 2, 4 and 8


def bringing(amount: float) -> ArrayTask:
    """What a site has learnt after the first round, and nothing in later ones: so it is known what all come to."""

    def train(arrays: dict[str, Any], job: Any) -> tuple[dict[str, Any], int]:
        job.report(1)
        return {"w": arrays["w"] + np.float32(amount if job.round == 1 else 0)}, 1

    return ArrayTask(
        name="pull", initial=lambda _: {"w": np.zeros(SIZE, np.float32)}, train=train, evaluate=lambda _: (1, {})
    )


def left(
    moment: float, *crashes: float, site: str = "c", away: float = inf, killed: bool = False, **gossip: Any
) -> tuple[TimedRun, float]:
    """The run in which a site was told to stop at a moment, and when it could go. A round takes about two seconds."""
    tasks = {site: bringing(2.0**place) for place, site in enumerate(SITES)}
    fleet = Fleet(Machine(step_seconds=1.0), named={site: Machine(step_seconds=0.5, away_seconds=away)})
    cohort = Cohort(minimum=3, deadline_seconds=3.0)
    plan = pulling(5, steps=1, coordinator="gossip", gossip=Gossip(**gossip), cohort=cohort)

    async def main() -> tuple[TimedRun, float]:
        async with VirtualFederation(tasks, fleet) as federation:
            run = federation.submit(plan)
            await asyncio.sleep(moment)
            if killed:
                federation.kill(site)
                return await federation.finished(run.id), moment
            leaving = asyncio.create_task(federation.leave(site))
            for crash in crashes:
                await asyncio.sleep(crash)
                await federation.crash()
            await leaving
            gone = asyncio.get_running_loop().time()
            return await federation.finished(run.id), gone

    return run_virtually(main())


@pytest.mark.parametrize("moment", [0.7, 1.2, 2.2], ids=["while it sends", "while it mixes", "while it trains"])
@pytest.mark.parametrize("away", [inf, 1.0])
def test_a_site_that_leaves_hands_on_its_whole_part_of_the_mean(moment: float, away: float) -> None:
    history, gone = left(moment, away=away, topology="random-peer", mixing="push-sum")
    assert gone < 4  # in the round after, at the latest
    np.testing.assert_allclose(history.model.trainable_D, np.full(SIZE, 15 / 4), rtol=1e-6)


def test_no_crash_of_the_server_doubles_or_loses_what_is_handed_on() -> None:
    history, _ = left(0.7, 0.1, 0.1, topology="ring", mixing="push-sum")
    np.testing.assert_allclose(history.model.trainable_D, np.full(SIZE, 15 / 4), rtol=1e-6)


def test_the_one_model_of_a_cycle_does_not_leave_with_a_site() -> None:
    assert choose_cyclic_site(SITES, seed=0, round=2) == "b"
    history, gone = left(1.7, site="b", topology="cyclic")  # while it trains the model
    assert (history.run.state, len(history.rounds)) == (RunState.FINISHED, 5)
    assert gone < 2


@pytest.mark.parametrize("mixing", ["average", "push-sum", "choco"])
def test_a_site_that_was_killed_before_it_could_mix_does_so_when_it_is_back(mixing: str) -> None:
    """The round is long over then, and others have their shares of what it had sent."""
    history, _ = left(1.2, killed=True, away=5.0, topology="full", mixing=mixing)
    assert [part.number for part in history.rounds if part.started < 6.2][-1] > 1
    np.testing.assert_allclose(history.model.trainable_D, np.full(SIZE, 15 / 4), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_mean_is_exact_whatever_stops_dies_or_is_lost(seed: int) -> None:
    """Sites and the server, again and again, and a tenth of all parcels; everybody is back in the end."""
    chance = Random(seed)
    tasks = {site: bringing(2.0**place) for place, site in enumerate(SITES)}
    fleet = Fleet(Machine(step_seconds=1.0, away_seconds=4.0, line=Line(latency_seconds=0.05, loss=0.1)), spread=0.6)
    mixing, cohort = ("average", "push-sum", "push-sum", "choco")[seed], Cohort(minimum=2, deadline_seconds=3.0)
    plan = pulling(10, steps=1, coordinator="gossip", gossip=Gossip(mixing=mixing), cohort=cohort)  # type: ignore[arg-type]

    async def main() -> TimedRun:
        async with VirtualFederation(tasks, fleet, seed=seed) as federation:
            run, leaving = federation.submit(plan), set()
            await asyncio.sleep(6)  # all have been in a round by then
            for _ in range(5):
                await asyncio.sleep(chance.uniform(0, 4))
                match chance.choice(["killed", "told to stop", "server"]):
                    case "killed":
                        federation.kill(chance.choice(SITES))
                    case "told to stop":
                        leaving.add(asyncio.create_task(federation.leave(chance.choice(SITES))))
                    case "server":
                        await federation.crash()
            history = await federation.finished(run.id)
            for task in leaving:
                task.cancel()
            return history

    np.testing.assert_allclose(run_virtually(main()).model.trainable_D, np.full(SIZE, 15 / 4), rtol=1e-6)
