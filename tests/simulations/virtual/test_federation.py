"""Runs of the production server under virtual time: resulting models, costs and reproducibility."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from foedus.errors import ConfigError, Deadlock
from foedus.plan import Buffer, Cohort
from foedus.protos.messages import Phase
from foedus.server.storage.records import RunState, Verdict
from foedus.simulations.virtual.federation import VirtualFederation, run_in_time
from foedus.simulations.virtual.fleet import CABLE, DSL, MOBILE, Fleet, Line, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import count_bytes
from pulls import SIZE, pull, pulling, pulls

MIXED = Fleet(Machine(step_seconds=1.0, drop_out=0.1), spread=1.0, lines=(CABLE, DSL, MOBILE))


def test_a_round_is_federated_averaging() -> None:
    history = run_in_time(pulling(1, steps=1), pulls(4))
    assert history.run.state is RunState.FINISHED
    np.testing.assert_allclose(history.model.trainable_D, np.full(SIZE, 0.1 * (0 + 1 + 2 + 3) / 4), rtol=1e-6)


def test_a_round_takes_as_long_as_its_slowest_site() -> None:
    fast, slow = Machine(1.0, Line(1e4, 1e3, 0.5)), Machine(7.0, Line(1e4, 1e3, 0.5))
    history = run_in_time(pulling(3, evaluated=0), pulls(4), Fleet(fast, named={"site-002": slow}))
    [update_bytes] = {stint.num_bytes for stint in history.stints if stint.doing == "upload"}
    [model_bytes] = {stint.num_bytes for stint in history.stints if stint.doing == "download"}
    assert update_bytes == 4 * SIZE
    alone = 0.5 + model_bytes / 1e4 + 2 * 7.0 + 0.5 + update_bytes / 1e3
    assert history.seconds == pytest.approx(3 * alone)
    busy = {name: sum(s.seconds for s in history.stints if s.site == name) for name in ("site-001", "site-002")}
    assert busy == pytest.approx({"site-001": 3 * (alone - 2 * 6.0), "site-002": 3 * alone})
    assert count_bytes(history.stints) == 3 * 4 * (update_bytes + model_bytes)


def test_it_is_told_when_a_run_was_good_enough_and_what_that_took() -> None:
    history = run_in_time(
        pulling(6), {"one": pull(1.0), "two": pull(1.0)}, Fleet(Machine(1.0, Line(latency_seconds=0.5)))
    )
    losses = [round.evaluation_metrics["loss"] for round in history.rounds]
    reached = history.reached(losses[2])
    assert reached is not None
    assert (reached.round, reached.seconds) == (3, pytest.approx(3 * (0.5 + 2 + 0.5 + 0.5 + 1)))
    assert reached.num_bytes * 2 == count_bytes(history.stints)
    assert history.reached(0.0) is None


@pytest.mark.slow
def test_hundreds_of_sites_take_part_in_one_process() -> None:
    history = run_in_time(pulling(2, evaluated=0), pulls(300), MIXED)
    assert (history.run.state, len(history.rounds)) == (RunState.FINISHED, 2)
    assert {stint.site for stint in history.stints} == set(pulls(300))


SCRIPT = """
from foedus.plan import Buffer
from foedus.simulations.virtual.federation import run_in_time
from pulls import pulling, pulls
from test_federation import MIXED
for plan in (pulling(4), pulling(12, coordinator="asynchronous", buffer=Buffer(size=4))):
    history = run_in_time(plan, pulls(12), MIXED, seed=3)
    print(history.model_sha256, repr(history.seconds), len(history.stints))
"""


@pytest.mark.slow
def test_a_run_is_the_same_in_another_process() -> None:
    here = Path(__file__).parent
    path = os.pathsep.join([str(here), str(here.parents[1] / "support")])
    said = {
        subprocess.run(
            [sys.executable, "-c", SCRIPT],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": path},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(said) == 1


def test_another_seed_is_another_fleet_and_the_same_synchronous_model() -> None:
    one, other = (run_in_time(pulling(3), pulls(5), MIXED, seed=seed) for seed in (1, 2))
    assert one.seconds != other.seconds
    assert one.model_sha256 == other.model_sha256


def test_a_run_that_can_never_begin_says_what_it_waits_for() -> None:
    with pytest.raises(Deadlock, match="waiting for 5 sites with task 'pull', 3 connected"):
        run_in_time(pulling(1, cohort=Cohort(minimum=5)), pulls(3))


def test_a_run_ends_when_its_time_is_over() -> None:
    history = run_in_time(pulling(1000, evaluated=0), pulls(3), Fleet(Machine(step_seconds=1.0)), seconds=25.0)
    assert (history.run.state, history.seconds, len(history.rounds)) == (RunState.STOPPED, 25.0, 13)


def test_a_plan_is_refused_as_a_server_would() -> None:
    with pytest.raises(ConfigError, match="every idle site trains"):
        run_in_time(pulling(1, coordinator="asynchronous", buffer=Buffer(size=2), cohort=Cohort(count=2)), pulls(3))
    with pytest.raises(ConfigError, match="do not support secure aggregation"):
        run_in_time(pulling(1, protection="masks"), pulls(5))


def test_a_task_that_fails_is_a_refusal_and_no_end() -> None:
    def broken(_arrays: object, _job: object) -> object:
        raise ZeroDivisionError("a patient's secret")

    tasks = pulls(3)
    tasks["site-001"]._train = broken  # type: ignore[assignment]

    async def main() -> None:
        async with VirtualFederation(tasks) as federation:
            history = await federation.run(pulling(1, cohort=Cohort(quorum=2)))
            assert history.run.state is RunState.FINISHED
            assert federation.server is not None
            parts = federation.server.fed.participations.in_phase(history.run.id, 1, Phase.TRAIN)
            assert [part.verdict for part in parts] == [Verdict.ACCEPTED, Verdict.REFUSED, Verdict.ACCEPTED]
            assert "secret" not in parts[1].reason

    run_virtually(main())


def test_it_needs_virtual_time() -> None:
    async def main() -> None:
        async with VirtualFederation(pulls(1)):
            pass

    with pytest.raises(ConfigError, match="virtual-time event loop"):
        asyncio.run(main())
