"""Bounded staleness (SSP) and fixed-duration rounds, under virtual time."""

from __future__ import annotations

import math
from contextlib import aclosing

import numpy as np
import pytest
from foedus.plan import Buffer, Cohort, FedAvg, Plan
from foedus.protos.messages import Phase, Work
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import VirtualFederation, run_in_time
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import TimedRun
from pulls import pulling, pulls

SLOW = {"site-004": Machine(step_seconds=10.0)}


def one_by_one(num_models: int, max_lead: int | None, **changed: object) -> Plan:
    """Every update makes a model, and moves it by a fifth."""
    buffer = Buffer(size=1, staleness="constant", max_lead=max_lead)
    optimizer = FedAvg(learning_rate=0.2)
    changed = {"coordinator": "asynchronous", "buffer": buffer, "server_optimizer": optimizer, **changed}
    return pulling(num_models, evaluated=0, **changed)


@pytest.mark.parametrize("fleet", [Fleet(Machine(1.0)), Fleet(Machine(1.0), spread=1.0)], ids=["alike", "different"])
def test_without_any_lead_it_is_synchronous(fleet: Fleet) -> None:
    synchronous = run_in_time(pulling(4, evaluated=0), pulls(5), fleet)
    together = run_in_time(one_by_one(20, max_lead=0), pulls(5), fleet)
    np.testing.assert_allclose(together.model.trainable_D, synchronous.model.trainable_D, rtol=1e-5)
    assert together.seconds == synchronous.seconds


def trained(history: TimedRun, site: str) -> int:
    return sum(stint.site == site and stint.doing == "train" for stint in history.stints)


@pytest.mark.slow
def test_the_more_lead_the_more_is_trained_beside_a_slow_site() -> None:
    fleet = Fleet(Machine(1.0), named=SLOW)
    seconds = {lead: run_in_time(one_by_one(60, lead), pulls(5), fleet).seconds for lead in (0, 1, 2, None)}
    assert seconds[0] > seconds[1] > seconds[2] > seconds[None]
    history = run_in_time(one_by_one(60, 2), pulls(5), fleet)
    assert trained(history, "site-000") <= trained(history, "site-004") + 4  # 3 ahead, and the slow one is at work


@pytest.mark.slow
@pytest.mark.parametrize(
    "machine",
    [Machine(1.0, on_seconds=5.0, off_seconds=math.inf), Machine(1.0, on_seconds=5.0, off_seconds=500.0)],
    ids=["gone", "often away"],
)
def test_who_is_away_is_not_waited_for_longer_than_a_deadline(machine: Machine) -> None:
    fleet, cohort = Fleet(Machine(1.0), named={"site-004": machine}), Cohort(deadline_seconds=30)
    history = run_in_time(one_by_one(100, 0, cohort=cohort), pulls(5), fleet)
    assert history.run.state is RunState.FINISHED
    assert history.seconds <= 25 * 2 + 4 * 30  # of the four others, and of a deadline whenever it goes
    assert {round.attempt for round in history.rounds} == {1}


@pytest.mark.parametrize("max_staleness", [0, 2])
def test_no_model_has_an_update_that_is_too_old_though_all_come_at_once(max_staleness: int) -> None:
    async def main() -> list[int]:
        async with VirtualFederation(pulls(5), Fleet(Machine(1.0))) as federation:
            buffer = Buffer(size=1, max_staleness=max_staleness)
            run = await federation.run(pulling(12, evaluated=0, coordinator="asynchronous", buffer=buffer))
            assert federation.server is not None
            asked = federation.server.fed.participations.list_since(Work(run.run.id, 1, Phase.TRAIN))
            return [part.combined_in - number for number, part in asked if part.combined_in]

    delays = run_virtually(main())
    assert (len(delays), max(delays)) == (12, max_staleness)


@pytest.mark.slow
def test_no_more_models_and_updates_are_kept_than_sites_at_work_need() -> None:
    async def main() -> tuple[list[int], set[str]]:
        fleet = Fleet(Machine(1.0, drop_out=0.1, away_seconds=5.0), spread=1.0, named=SLOW)
        async with VirtualFederation(pulls(8), fleet) as federation:
            assert federation.server is not None
            fed, kept = federation.server.fed, []
            buffer = Buffer(size=2, max_staleness=4)
            run = federation.submit(pulling(50, evaluated=0, coordinator="asynchronous", buffer=buffer))
            async with aclosing(fed.feed.watch()) as happenings:
                async for happening in happenings:
                    if happening.name == "round_committed":
                        kept.append(sum(1 for folder in (fed.blobs, fed.inbox) for _ in folder.folder.rglob("*")))
                    elif happening.name == "run_finished":
                        break
            last = fed.rounds.last_model(run.id)
            return kept, {path.name for path in fed.blobs.folder.iterdir()} - {run.initial_sha256, last and last[1]}

    kept, left = run_virtually(main())
    assert (len(kept), max(kept) < 20) == (50, True)
    assert left == set()


@pytest.mark.parametrize(("max_staleness", "counted"), [(20, True), (0, False)])
def test_a_round_of_fixed_length_takes_what_is_there(max_staleness: int, counted: bool) -> None:
    plan = pulling(
        10,
        evaluated=0,
        coordinator="asynchronous",
        buffer=Buffer(size=1000, max_staleness=max_staleness),
        cohort=Cohort(round_seconds=6),
    )
    history = run_in_time(plan, pulls(5), Fleet(Machine(1.0), named=SLOW))
    lasted = [round.finished - round.started for round in history.rounds if round.finished]
    assert max(lasted) == pytest.approx(6), "though one site needs 20 seconds"
    assert (trained(history, "site-004") > 0) == counted
