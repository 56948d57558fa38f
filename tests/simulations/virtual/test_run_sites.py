"""A run's sites under virtual time: named, offline, late, refusing, slow and revoked ones, with default deadlines."""

from __future__ import annotations

import asyncio
import math

import numpy as np
import pytest
from foedus import ArrayTask
from foedus.errors import BudgetExhausted
from foedus.plan import Buffer, Cohort, Gossip
from foedus.server.rounds.membership import announce_amendment
from foedus.server.rounds.suspension import disconnect_site
from foedus.server.storage.run_sites import add_site, remove_site
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.loop import run_virtually
from pulls import pulling, pulls

STEPS = {"anna": 1.0, "bert": 2.0, "carl": 3.0, "dora": 10.0}  # what each site adds to the model
COORDINATORS = {
    "synchronous": {},
    "asynchronous": {"coordinator": "asynchronous", "buffer": Buffer(size=3)},
    "gossip": {"coordinator": "gossip", "gossip": Gossip(topology="full")},
}
every_coordinator = pytest.mark.parametrize("settings", COORDINATORS.values(), ids=COORDINATORS)
THREE = Cohort(minimum=3)


class Study:
    """Four sites that train for 10 s per round. ``fails(round)`` returns the error that dora raises, if any."""

    def __init__(self, *, away=math.inf, fails=lambda _: None, **machines):
        self.fails, self.trained = fails, {site: [] for site in STEPS}
        self.fleet = Fleet(Machine(10.0, away_seconds=away), named=machines)

    def make_task(self, site):
        def train(arrays, job):
            self.trained[site].append(job.round)
            if site == "dora" and (error := self.fails(job.round)):
                raise error
            job.report(1)
            return {"w": arrays["w"] + STEPS[site]}, 10

        return ArrayTask(name="pull", initial=lambda _: {"w": np.zeros(2, np.float32)}, train=train)

    def run(self, rounds, *, offline=(), meanwhile=None, **settings):
        async def main():
            async with VirtualFederation({site: self.make_task(site) for site in STEPS}, self.fleet) as federation:
                for site in offline:
                    federation.kill(site)
                await asyncio.sleep(1)
                id = federation.submit(pulling(rounds, steps=1, evaluated=0, **settings)).id
                if meanwhile is not None:
                    await meanwhile(federation, id)
                result = await federation.finished(id)
                self.records = federation.server.fed.run_sites.all(id)
                return result

        result = run_virtually(main())
        assert result.run.state == "finished", result.run.reason
        self.warning = " ".join(notice.text for notice in result.notices if notice.code == "sites_missing")
        self.value = float(result.model.trainable_D[0])
        return result


def kill_in_round_2(*sites):
    async def kill(federation, _id):
        await asyncio.sleep(15)
        for site in sites:
            federation.kill(site)

    return kill


@pytest.mark.sample("in-synchronous", "out-asynchronous")
@every_coordinator
@pytest.mark.parametrize("names", [{"sites": ("anna", "bert", "carl")}, {"exclude": ("dora",)}], ids=["in", "out"])
def test_plan_selects_its_sites(settings, names):
    study = Study()
    result = study.run(2, cohort=Cohort(**names), **settings)
    assert (study.trained["dora"], study.warning, result.run.reason) == ([], "", "")
    assert study.value == pytest.approx(2 * 2.0)


@pytest.mark.parametrize("at_start", [True, False])
def test_sites_that_return_within_minutes_miss_nothing(at_start):
    study, gone = Study(away=100, dora=Machine(10.0, away_seconds=550)), ("bert", "carl", "dora")
    result = study.run(3, offline=gone) if at_start else study.run(3, meanwhile=kill_in_round_2(*gone))
    assert (study.value, study.warning, result.run.reason) == (3 * 4.0, "", "")


@pytest.mark.sample("synchronous", "asynchronous")
@every_coordinator
def test_run_waits_once_and_then_names_the_missing_sites(settings):
    study = Study()
    result = study.run(10, meanwhile=kill_in_round_2("bert", "carl", "dora"), **settings)
    assert 600 < result.seconds < 600 + 120 + 10 * 10 + 60
    for site in ("bert", "carl", "dora"):
        assert site in study.warning
        assert site in result.run.reason
    assert "anna" not in study.warning
    if not settings:
        assert result.run.reason == "went on without bert, carl, dora (9 of 10 rounds: not connected)"
        assert study.value == 4.0 + 9 * 1.0


def test_first_site_to_return_from_a_long_outage_waits_for_the_others():
    study = Study(away=7500, anna=Machine(10.0, away_seconds=7200))
    result = study.run(3, meanwhile=kill_in_round_2(*STEPS))
    assert (study.value, result.run.reason) == (3 * 4.0, "")


def test_site_that_is_offline_at_the_start_is_named():
    study = Study()
    result = study.run(2, offline=["dora"])
    assert result.run.reason == "went on without dora (2 of 2 rounds: not connected)"
    assert study.warning == "Some rounds lack dora (missed 2 rounds: not connected)."


def test_restart_neither_repeats_the_wait_nor_counts_a_round_twice():
    async def restart(federation, _id):
        await asyncio.sleep(615)
        await federation.crash(1)

    result = Study().run(4, offline=["carl", "dora"], meanwhile=restart)
    assert result.seconds < 600 + 4 * 10 + 5
    assert result.run.reason == "went on without carl, dora (4 of 4 rounds: not connected)"


def test_resume_ends_the_wait():
    async def resume(federation, id):
        await asyncio.sleep(30)
        assert federation.server.fed.runs.find(id).reason.startswith(
            "waiting for carl, dora to reconnect, for up to 600"
        )
        federation.server.runs.resume(id)

    assert Study().run(1, offline=["carl", "dora"], meanwhile=resume).seconds == pytest.approx(40)


def test_capable_latecomer_takes_part_even_if_it_is_slow():
    study = Study(dora=Machine(1000.0, away_seconds=15))
    study.run(4, offline=["dora"], cohort=THREE)
    assert study.value == 2 * 2.0 + 2 * 4.0
    assert study.records["dora"].status == "member"


@pytest.mark.sample("synchronous")
@every_coordinator
def test_latecomer_that_fails_holds_up_nobody(settings):
    study = Study(away=15, fails=lambda _: OSError("no data"))
    result = study.run(5, offline=["dora"], cohort=THREE, max_failed_rounds=0, **settings)
    assert result.seconds <= 5 * 10 + 1
    assert study.value == pytest.approx(5 * 2.0)
    assert "dora (" in result.run.reason
    assert "TaskFailed: OSError" in study.warning


@pytest.mark.slow
def test_latecomer_that_never_finishes_is_asked_less_and_less():
    study = Study(dora=Machine(1e5, away_seconds=5))
    study.run(9, offline=["dora"], cohort=Cohort(minimum=3, round_seconds=30))
    assert study.trained["dora"] == [2, 3, 5, 9]
    assert (study.value, study.records["dora"].num_missed) == (9 * 2.0, 9)


@pytest.mark.slow
def test_asynchronous_latecomer_that_never_finishes_backs_off():
    study = Study(dora=Machine(1e5, away_seconds=5))
    study.run(16, offline=["dora"], cohort=THREE, coordinator="asynchronous", buffer=Buffer(size=3, max_staleness=0))
    assert max(np.diff(study.trained["dora"])) >= 4
    assert study.value == pytest.approx(16 * 2.0)


def test_slow_site_outside_a_default_quorum_gets_time_to_evaluate():
    async def main():
        fleet = Fleet(Machine(10.0), named={"site-003": Machine(3000.0, away_seconds=5)})
        async with VirtualFederation(pulls(4), fleet) as federation:
            federation.kill("site-003")
            await asyncio.sleep(1)
            return await federation.finished(federation.submit(pulling(1, steps=1, evaluated=1, cohort=THREE)).id)

    (round,) = run_virtually(main()).rounds
    assert round.evaluation_metrics["loss"] == pytest.approx(np.mean((np.arange(4) - 0.1) ** 2))


def test_site_whose_budget_ends_leaves_the_others_to_finish():
    study = Study(fails=lambda round: round > 2 and BudgetExhausted("max_rounds is 2"))
    result = study.run(5, max_failed_rounds=0)
    assert study.value == 2 * 4.0 + 3 * 2.0
    assert result.run.reason == "went on without dora (3 of 5 rounds: BudgetExhausted: max_rounds is 2)"


@pytest.mark.sample("synchronous")
@pytest.mark.parametrize(
    "settings",
    [{"cohort": Cohort(quorum=3)}, COORDINATORS["asynchronous"], COORDINATORS["gossip"]],
    ids=list(COORDINATORS),
)
def test_slow_site_is_named(settings):
    study = Study(dora=Machine(5000.0))
    result = study.run(4, **settings)
    missed = 3 if "gossip" in settings else 4  # without a model, it only receives in round 2
    assert f"dora ({missed} of 4 rounds" in result.run.reason
    assert "dora" in study.warning
    assert "anna" not in study.warning


def test_one_miss_within_an_explicit_quorum_needs_no_warning():
    study = Study(fails=lambda round: round == 2 and OSError())
    result = study.run(5, cohort=Cohort(quorum=3))
    assert (study.records["dora"].num_missed, study.warning, result.run.reason) == (1, "", "")


def test_wait_for_a_revoked_site_names_the_command():
    async def revoke(federation, id):
        fed = federation.server.fed
        await asyncio.sleep(15)
        disconnect_site(fed, fed.registry.change("site", "dora", "revoke"))
        await asyncio.sleep(3600)
        reason = fed.runs.find(id).reason
        assert f"dora is revoked: to go on without it, use 'foedus run amend {id} --remove-site dora'" in reason
        with fed.runs.store.transaction("amending") as db:
            plan = fed.runs.find(id).plan.model_copy(update={"cohort": THREE})
            db.execute("UPDATE runs SET plan_json = ?", (plan.model_dump_json(),))
            remove_site(db, id, "dora")
        announce_amendment(fed, id)

    study = Study()
    study.run(3, cohort=Cohort(minimum=4), meanwhile=revoke)
    assert study.value == 4.0 + 2 * 2.0


def test_removed_site_stays_out_until_it_is_added():
    async def amend(federation, id):
        store = federation.server.fed.runs.store
        await asyncio.sleep(5)
        with store.transaction("removing") as db:
            remove_site(db, id, "dora")
        await asyncio.sleep(20)
        with store.transaction("adding") as db:
            add_site(db, id, "dora", 4)

    study = Study()
    result = study.run(4, meanwhile=amend)
    assert (study.trained["dora"], study.value, result.run.reason) == ([1, 4], 2 * 4.0 + 2 * 2.0, "")
