"""Gossip under virtual time: hundreds of sites run the production peer code, with seeded message loss and delays."""

from __future__ import annotations

import asyncio
from typing import Any

import foedus
import numpy as np
import pytest
from foedus.plan import Cohort, Gossip, Plan
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import VirtualFederation, run_in_time
from foedus.simulations.virtual.fleet import Fleet, Line, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import TimedRun
from pulls import SIZE, pull, pulling, pulls

SLOW = Machine(step_seconds=1.0, line=Line(1e5, 1e5, 0.05, loss=0.05), drop_out=0.05, away_seconds=40.0)


def gossiping(rounds: int, topology: str = "ring", mixing: str = "average", **cohort: Any) -> Plan:
    settings = Gossip(topology=topology, mixing=mixing)  # type: ignore[arg-type]  # pydantic checks it
    wanted = Cohort(**{"deadline_seconds": 30.0, **cohort})
    return pulling(rounds, steps=1, coordinator="gossip", gossip=settings, cohort=wanted)


def test_sites_end_with_the_mean_of_what_all_have_trained() -> None:
    history = run_in_time(gossiping(1, minimum=4), pulls(4))
    assert history.run.state is RunState.FINISHED
    np.testing.assert_allclose(history.model.trainable_D, np.full(SIZE, 0.1 * (0 + 1 + 2 + 3) / 4), rtol=1e-6)


@pytest.mark.sample("gossip0")
@pytest.mark.parametrize(
    "gossip",
    [
        {"topology": "ring"},
        {"topology": "torus", "mixing": "choco"},
        {"topology": "random-peer", "mixing": "push-sum"},
        {"topology": "groups", "mixing": "masked", "group_size": 3},
    ],
)
def test_server_and_sites_come_to_what_the_maths_alone_comes_to(gossip: dict[str, Any]) -> None:
    options = {"rounds": 3, "training": {"steps": 2, "learning_rate": 0.1}, "coordinator": "gossip", "gossip": gossip}
    fleet = Fleet(Machine(step_seconds=1.0), spread=1.0)
    real, alone = (foedus.simulate(pulls(9), fleet=fleet, **options) for fleet in (fleet, None))
    # Masked words are of whole numbers, rounded at random.
    np.testing.assert_allclose(
        real.model.trainable_D, alone.model.trainable_D, rtol=0, atol=1e-6 if gossip.get("mixing") == "masked" else 0
    )
    assert real.rounds[-1].metrics["loss"] == pytest.approx(alone.rounds[-1].metrics["loss"])


def test_where_somebody_may_lie_each_keeps_its_own_model() -> None:
    options = {"coordinator": "gossip", "gossip": {"topology": "torus", "mixing": "clipped"}, "rounds": 3}
    training = {"steps": 2, "learning_rate": 0.1}
    real, alone = (foedus.simulate(pulls(9), fleet=fleet, training=training, **options) for fleet in (Fleet(), None))
    for one, other in zip(real.rounds, alone.rounds, strict=True):
        assert one.metrics["loss"] == pytest.approx(other.metrics["loss"])


def test_a_lone_site_goes_on_alone() -> None:
    history = run_in_time(gossiping(3), {"one": pull(1.0)})
    np.testing.assert_allclose(history.model.trainable_D, np.full(SIZE, 1 - 0.9**3), rtol=1e-6)


@pytest.mark.slow
def test_hundreds_of_sites_go_on_through_losses_delays_and_drop_outs() -> None:
    history = run_in_time(gossiping(2, "one-peer-exponential", minimum=150), pulls(200), Fleet(SLOW, spread=0.5))
    assert (history.run.state, len(history.rounds)) == (RunState.FINISHED, 2)
    assert 0 < history.model.trainable_D[0] < 0.2 * 200


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "mixing"), [("ring", "average"), ("random-peer", "push-sum"), ("full", "choco")])
def test_the_same_seed_gives_the_same_run(topology: str, mixing: str) -> None:
    """Names and times in any order: nobody waits for anybody who waits for it."""
    plan = gossiping(3, topology, mixing, minimum=3)
    one, other = (run_in_time(plan, pulls(8), Fleet(SLOW, spread=0.5), seed=2) for _ in range(2))
    assert one.run.state is RunState.FINISHED
    assert (one.model_sha256, one.seconds) == (other.model_sha256, other.seconds)


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "leader"])
def test_a_killed_server_comes_to_the_same_model_and_no_deadline_passes(topology: str) -> None:
    def history(*moments: float) -> TimedRun:
        async def main() -> TimedRun:
            async with VirtualFederation(pulls(5), Fleet(Machine(step_seconds=1.0), spread=1.0), seed=1) as federation:
                run = asyncio.create_task(federation.run(gossiping(3, topology, minimum=5)))
                for moment in moments:
                    await asyncio.sleep(moment - asyncio.get_running_loop().time())
                    await federation.crash()
                return await run

        return run_virtually(main())

    whole = history()
    moments = [whole.seconds * part / 7 for part in range(1, 7)]
    for crashes in (*([moment] for moment in moments), moments):
        again = history(*crashes)
        assert again.model_sha256 == whole.model_sha256, crashes
        assert again.seconds < whole.seconds + 30, crashes
