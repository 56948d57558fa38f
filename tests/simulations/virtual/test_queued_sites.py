"""Under virtual time, a run waits for a site that is queued on its cluster, but not for ever."""

import asyncio

import numpy as np
import pytest
from foedus.plan import Buffer, Cohort, Gossip
from foedus.protos.messages import Heartbeat
from foedus.server.cluster_queue import QueueTimer
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import run_in_time
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.site import VirtualSite
from pulls import pulling, pulls

DAY, ENDLESS, BEAT = 86_400, 10**9, 50
WITH_IT, WITHOUT_IT = 0.15, 0.1  # the mean of one step of 0.1 towards 0, 1, 2 and, at the queued site, 3


@pytest.fixture
def run(monkeypatch):
    def run(queued_seconds, cohort, *, counts_seconds=False, flickers=False, evaluated=0, **settings):
        spend = VirtualSite.spend

        async def queue_first(site, assignment, kind, *arguments):
            if site.name == "site-003" and kind in ("train", "evaluate"):
                for _ in range(queued_seconds // BEAT):
                    site._progress += counts_seconds
                    site._send(Heartbeat(assignment.work, site._progress, queued=True))
                    if flickers:
                        site._send(Heartbeat(assignment.work, site._progress))
                    await asyncio.sleep(BEAT)
                site._send(Heartbeat(assignment.work, site._progress))
            await spend(site, assignment, kind, *arguments)

        monkeypatch.setattr(VirtualSite, "spend", queue_first)
        plan = pulling(1, steps=1, evaluated=evaluated, cohort=Cohort(minimum=4, **cohort), **settings)
        return run_in_time(plan, pulls(4), Fleet(Machine(step_seconds=10)), seconds=2 * DAY)

    return run


@pytest.mark.parametrize("cohort", [{}, {"quorum": 3}])
def test_queued_site_trains_and_evaluates(run, cohort):
    result = run(8000, cohort, evaluated=1)
    assert result.seconds == pytest.approx(2 * 8010)
    assert result.rounds[0].evaluation_metrics["loss"] == pytest.approx(np.mean((np.arange(4) - WITH_IT) ** 2))


@pytest.mark.parametrize(
    ("limits", "seconds"), [({}, DAY), ({"patience_seconds": 2000}, 2000), ({"round_seconds": 1000}, 1000)]
)
def test_round_goes_on_without_a_site_that_stays_queued(run, limits, seconds):
    result = run(ENDLESS, {"quorum": 3, **limits})
    assert seconds <= result.seconds <= seconds + 120
    np.testing.assert_allclose(result.model.trainable_D, WITHOUT_IT, rtol=1e-6)


@pytest.mark.parametrize("habit", ["counts_seconds", "flickers"])
def test_run_that_needs_a_site_that_stays_queued_fails(run, habit):
    result = run(ENDLESS, {"patience_seconds": 1000}, **{habit: True})
    assert result.run.state is RunState.FAILED


def test_gossip_waits(run):
    result = run(8000, {}, coordinator="gossip", gossip=Gossip(topology="full"))
    np.testing.assert_allclose(result.model.trainable_D, WITH_IT, rtol=1e-6)


def test_asynchronous_run_is_not_held_up(run):
    result = run(8000, {}, coordinator="asynchronous", buffer=Buffer(size=4))
    assert result.run.state is RunState.FINISHED
    assert result.seconds < 1000


def test_sites_share_the_time_of_a_phase():
    timer = QueueTimer(started=100)
    assert [timer.add(now, 20, limit_seconds=40) for now in (110, 110, 500, 515, 520)] == [10, 0, 20, 10, 0]
