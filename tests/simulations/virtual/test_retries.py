"""Retries with backoff and resumption of failed runs, under virtual time. The reference is the undisturbed run."""

from __future__ import annotations

import asyncio
import math
from itertools import pairwise

import numpy as np
import pytest
from foedus import ArrayTask
from foedus.errors import BudgetExhausted
from foedus.plan import Buffer, Cohort, FedAdam, Gossip
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import VirtualFederation, run_in_time
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.loop import run_virtually
from pulls import SIZE, pulling, pulls

HOUR = 3600.0
ALL = Cohort(minimum=3, quorum=3)
COORDINATORS = {
    "synchronous": {"server_optimizer": FedAdam(name="fedadam")},
    "asynchronous": {"coordinator": "asynchronous", "buffer": Buffer(size=3)},
    "gossip": {"coordinator": "gossip", "gossip": Gossip(topology="full")},
    "gossip-leader": {"coordinator": "gossip", "gossip": Gossip(topology="leader")},
}
every_coordinator = pytest.mark.parametrize("settings", COORDINATORS.values(), ids=COORDINATORS)


def now():
    return asyncio.get_running_loop().time()


class Outage:
    """Three sites, of which "anna" raises ``error`` from round 2 on, until the time ``ends``."""

    def __init__(self, ends, error=OSError):
        self.ends, self.error, self.failures = ends, error, []
        initial = {"w": np.zeros(SIZE, np.float32)}
        self.tasks = pulls(2) | {"anna": ArrayTask(name="pull", initial=lambda _: initial, train=self.train)}

    def train(self, arrays, job):
        if job.round >= 2 and now() < self.ends:
            self.failures.append(now())
            raise self.error("the share is away")
        return {"w": arrays["w"] + 1}, 10


def run(outage, plan, meanwhile=None):
    async def main():
        async with VirtualFederation(outage.tasks) as federation:
            id = federation.submit(plan).id
            if meanwhile is not None:
                await meanwhile(federation, id)
            return await federation.finished(id)

    return run_virtually(main())


def assert_undisturbed(result, plan):
    assert (result.run.state, result.run.reason) == (RunState.FINISHED, "")
    assert result.model_sha256 == run(Outage(0), plan).model_sha256


@every_coordinator
def test_short_outage_costs_seconds(settings):
    plan = pulling(3, cohort=ALL, **settings)
    result = run(Outage(3), plan)
    assert_undisturbed(result, plan)
    assert 3 <= result.seconds <= 4


@pytest.mark.slow
@every_coordinator
def test_overnight_outage_is_waited_for_across_a_restart(settings):
    plan, outage = pulling(3, cohort=ALL, **settings), Outage(14 * HOUR)

    async def restart(federation, id):
        for _ in range(2):
            await asyncio.sleep(HOUR)
            assert federation.server.fed.runs.find(id).reason.startswith("waiting for anna (TaskFailed: OSError")
            await federation.crash(10)

    result = run(outage, plan, restart)
    assert_undisturbed(result, plan)
    assert result.seconds <= 14 * HOUR + 120
    assert [b - a for a, b in pairwise(outage.failures[:11])] == [0.5, 1, 2, 4, 8, 16, 32, 64, 120, 120]


def test_restart_during_backoff_keeps_the_whole_cohort():
    plan = pulling(3)  # any one site could fill the cohort

    async def restart(federation, _):
        await asyncio.sleep(50)
        await federation.crash(100)

    assert_undisturbed(run(Outage(100), plan, restart), plan)


def test_reconnection_and_resume_end_the_backoff():
    async def reconnect(federation, _):
        await asyncio.sleep(1000)
        federation.kill("anna")  # it returns after 60 s

    async def resume(federation, id):
        await asyncio.sleep(1010)
        federation.server.runs.resume(id)

    plan = pulling(3, cohort=ALL)
    assert run(Outage(1000), plan).seconds > 1080
    assert run(Outage(1000), plan, reconnect).seconds == 1060
    assert run(Outage(1000), plan, resume).seconds == 1010


def test_patience_is_not_reset_by_a_restart():
    async def restart(federation, _):
        await asyncio.sleep(400)
        await federation.crash()

    result = run(Outage(math.inf), pulling(3, cohort=Cohort(minimum=3, quorum=3, patience_seconds=600)), restart)
    assert (result.run.state, result.seconds) == (RunState.FAILED, 600)
    assert "anna refused (TaskFailed: OSError" in result.run.reason


@pytest.mark.parametrize("limit", [0, 3, 5])
def test_explicit_max_failed_rounds_counts_attempts(limit):
    outage = Outage(math.inf)
    assert run(outage, pulling(3, cohort=ALL, max_failed_rounds=limit)).run.state is RunState.FAILED
    assert len(outage.failures) == limit + 1


@pytest.mark.sample("synchronous", "gossip")
@every_coordinator
def test_permanent_refusal_fails_promptly_and_resume_continues(settings):
    plan, outage = pulling(3, cohort=ALL, **settings), Outage(100, BudgetExhausted)

    async def resume(federation, id):
        failed = await federation.finished(id)
        assert (failed.run.state, failed.seconds) == (RunState.FAILED, 3.5)
        assert "anna refused (BudgetExhausted" in failed.run.reason
        await federation.run(pulling(1, cohort=Cohort(quorum=2)))  # its clean-up must spare the failed run's files
        await federation.crash(100)
        federation.server.runs.resume(id)

    assert_undisturbed(run(outage, plan, resume), plan)


def test_stopping_a_failed_run_frees_its_updates():
    async def stop(federation, id):
        await federation.finished(id)
        assert list(federation.server.fed.inbox.rounds()) == [(id, 2)]
        await federation.server.runs.stop(id)
        assert not list(federation.server.fed.inbox.rounds())

    assert run(Outage(100), pulling(3, cohort=ALL, max_failed_rounds=1), stop).run.state is RunState.STOPPED


def test_retry_replaces_the_failed_site_if_others_are_available():
    outage = Outage(math.inf)
    result = run(outage, pulling(12, cohort=Cohort(count=2)))
    assert result.run.state is RunState.FINISHED
    assert outage.failures
    assert max(round.attempt for round in result.rounds) == 2


def test_disconnected_site_is_named_and_waited_for():
    async def main():
        async with VirtualFederation(pulls(3), Fleet(Machine(step_seconds=1, away_seconds=9 * HOUR))) as federation:
            id = federation.submit(pulling(3, cohort=ALL)).id
            await asyncio.sleep(1)
            federation.kill("site-001")
            await asyncio.sleep(HOUR)
            assert federation.server.fed.runs.find(id).reason.endswith("missing: site-001 (not connected)")
            return await federation.finished(id)

    assert run_virtually(main()).model_sha256 == run_in_time(pulling(3, cohort=ALL), pulls(3)).model_sha256


def test_gossip_waits_for_sites_that_leave_before_the_global_merge():
    plan = pulling(1, cohort=Cohort(minimum=3), **COORDINATORS["gossip"])
    fleet = Fleet(Machine(step_seconds=1, away_seconds=2 * HOUR))

    async def main():
        async with VirtualFederation(pulls(3), fleet) as federation:
            id = federation.submit(plan).id
            await asyncio.sleep(2.5)  # trained, and evaluating the merged model
            for site in pulls(3):
                federation.kill(site)
            return await federation.finished(id)

    result = run_virtually(main())
    assert result.run.state is RunState.FINISHED
    assert result.seconds > 2 * HOUR
    np.testing.assert_allclose(result.model.trainable_D, 0.19, rtol=1e-6)  # two steps of 0.1 towards 0, 1 and 2


def test_simulation_does_not_wait_for_a_broken_task():
    outage = Outage(math.inf)
    assert run_in_time(pulling(3, cohort=ALL), outage.tasks).run.state is RunState.FAILED
    assert len(outage.failures) == 4
