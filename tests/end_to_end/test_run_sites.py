"""A run's sites with real policies and secure aggregation. The waits are tested under virtual time."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import committee_task
import numpy as np
import pytest
from committee_federation import Consortium, SkippingClock, make_plan
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.protos.messages import Phase, Work
from loopback import plan, typed
from real_sites import serving, start_site, stop_sites
from secure_trial import SecureTrial

MASKS = {"protection": "masks", "aggregator": {"weighting": "uniform"}}
THREE = {"minimum": 3, "deadline_seconds": 30}


@pytest.fixture
async def trial(tmp_path):
    async with SecureTrial(tmp_path) as made:
        yield made


async def finish(trial, run):
    """Return the finished run, and the value of its model."""
    shown = await trial.local.ended(run)
    assert shown.state == "finished", shown.reason
    return shown, trial.local.model(shown.last_sha256).trainable_D[0]


@pytest.mark.parametrize("key", ["sites", "exclude"])
async def test_misspelt_name_is_refused(trial, key):
    await trial.enrol(1.0, names=("dora",))
    with pytest.raises(ConfigError, match=f"cohort.{key} names 'dorra'") as caught:
        await typed(trial.submit(plan(cohort={key: ["dorra"]})))
    assert "'dora'" in caught.value.hint


@pytest.mark.sample("masks-refuses")
@pytest.mark.parametrize("trouble", ["none", "refuses", "fails"])
@pytest.mark.parametrize("settings", [{}, MASKS], ids=["plain", "masks"])
async def test_latecomer_takes_part_or_is_named(trial, settings, trouble):
    first = await trial.enrol(1.0, 2.0, 3.0)
    (late,) = await trial.enrol(10.0, names=("late",), policy='protections = ["committee"]\n' * (trouble == "refuses"))
    if trouble == "fails":
        (late.path / "trained").mkdir()  # the task cannot append to it
    trial.sign()
    trial.hold(*first)
    async with serving(trial.local, *first), AsyncExitStack() as stack:
        run = await trial.submit(plan(rounds=4, cohort=THREE, max_failed_rounds=0, **settings))
        await trial.until(lambda: trial.verdicts(run), "round 1")
        stack.push_async_callback(stop_sites, start_site(late))
        await trial.until(lambda: trial.local.fed.sessions.get("late"), "the latecomer")
        trial.let_go(*first)
        shown, value = await finish(trial, run)
    assert [trial.trained(home) for home in first] == [["1", "2", "3", "4"]] * 3
    if trouble == "none":
        assert value == pytest.approx(2 + 3 * 4)
        assert shown.reason == "went on without late (1 of 4 rounds: not connected)"
    else:
        assert value == pytest.approx(4 * 2)
        code = "SiteVeto" if trouble == "refuses" else "TaskFailed"
        assert shown.reason.startswith(f"went on without late (4 of 4 rounds: {code}")


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, MASKS], ids=["plain", "masks"])
@pytest.mark.parametrize("minimum", [3, 4])
@pytest.mark.usefixtures("without_review")
async def test_site_at_its_max_rounds_ends_the_run_only_if_it_is_needed(trial, settings, minimum):
    await trial.enrol(1.0, 2.0, 3.0)
    await trial.enrol(10.0, names=("limited",), policy="max_rounds = 1\n")
    trial.sign()
    async with serving(trial.local, *trial.homes):
        run = await trial.submit(plan(rounds=3, cohort=THREE | {"minimum": minimum}, **settings))
        shown = await trial.local.ended(run)
    assert shown.state == ("finished" if minimum == 3 else "failed")
    assert "limited" in shown.reason
    assert "max_rounds is 1" in shown.reason
    np.testing.assert_allclose(trial.local.model(shown.last_sha256).trainable_D, 4 + 2 * 2 if minimum == 3 else 4)


@pytest.mark.slow
async def test_site_outside_the_roster_is_named(trial):
    await trial.enrol(1.0, 2.0, 3.0)
    trial.sign()
    await trial.enrol(10.0, names=("unlisted",))
    async with serving(trial.local, *trial.homes):
        shown, value = await finish(trial, await trial.submit(plan(cohort=THREE, **MASKS)))
    assert value == pytest.approx(2)
    assert "unlisted (1 of 1 rounds: not in the roster" in shown.reason


@pytest.mark.slow
async def test_excluded_site_neither_trains_nor_evaluates(trial):
    await trial.enrol(1.0, 2.0, 3.0, 10.0)
    trial.sign()
    async with serving(trial.local, *trial.homes):
        run = await trial.submit(plan(cohort=THREE | {"exclude": ["site-3"]}, evaluation={"every": 1}, **MASKS))
        shown, value = await finish(trial, run)
    assert (value, shown.reason) == (pytest.approx(2), "")
    assert {part.site for part in shown.rounds[0].participations} == {"site-0", "site-1", "site-2"}


@pytest.mark.slow
async def test_excluded_site_is_no_reason_to_abandon_a_masking_session(trial):
    homes = await trial.enrol(1.0, 2.0, 3.0, 10.0)
    (broken := homes[2].path / "trained").mkdir()
    trial.sign()
    async with serving(trial.local, *homes):
        settings = plan(cohort=THREE | {"exclude": ["site-3"]}, **MASKS).model_dump(exclude_unset=True)
        del settings["max_failed_rounds"]  # with it, a session never waits
        run = await trial.submit(Plan.model_validate(settings))
        await trial.until(lambda: "waiting for site-2" in trial.local.fed.runs.find(run).reason, "the wait")
        broken.rmdir()
        _, value = await finish(trial, run)
    assert (value, trial.attempt(run)) == (pytest.approx(2), 1)


@pytest.mark.slow
async def test_masked_round_waits_for_a_slow_latecomer(tmp_path):
    clock = SkippingClock()
    async with SecureTrial(tmp_path, clock=clock) as trial, AsyncExitStack() as stack:
        fed, (*first, late) = trial.local.fed, await trial.enrol(*[2.0] * 7, 10.0)
        trial.sign()
        trial.hold(*first, late)
        await stack.enter_async_context(serving(trial.local, *first))
        run = await trial.submit(plan(rounds=2, cohort={"minimum": 7}, evaluation={"every": 0}, **MASKS))
        await trial.until(lambda: trial.verdicts(run), "round 1")
        stack.push_async_callback(stop_sites, start_site(late))
        await trial.until(lambda: fed.sessions.get("site-7"), "the latecomer")
        trial.let_go(*first)
        await trial.until(lambda: [*trial.verdicts(run, 2).values()].count("accepted") == 7, "the other updates")
        for _ in range(30):  # 50 minutes
            await asyncio.sleep(0.01)
            fed.collector.keep_alive("site-7")  # as its progress reports would
            clock.skipped += 100
            fed.collector.wake(Work(run, 2, Phase.TRAIN))
        trial.let_go(late)
        _, value = await finish(trial, run)
        assert (value, trial.attempt(run, 2)) == (pytest.approx(2 + 3), 1)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "num_counted"), [(3000, 5), (4000, 4)])
async def test_committee_waits_an_hour_for_a_slow_site(tmp_path, seconds, num_counted):
    async with Consortium(tmp_path) as sites:
        await sites.set_up(5)
        hold = sites.hold(4)
        run = await sites.submit(make_plan(cohort={"minimum": 5}, evaluation={"every": 0}))
        await sites.until(lambda: sites.count_accepted(run, Stage.RANGES) == 4)
        for _ in range(seconds // 100):
            await asyncio.sleep(0.01)
            if sites.parts(run)["s4"].verdict == "asked":
                sites.fed.collector.keep_alive("s4")  # as its progress reports would
                sites.skip(100, run)
        hold.unlink()
        model = await sites.finished(run)
        expected = committee_task.follow(committee_task.trimmed_mean, 1, range(num_counted), [1])
        committee_task.assert_close(model.trainable_D, expected)
        assert ("s4" in sites.fed.runs.find(run).reason) == ("sites_missing" in sites.notices(run)) == (num_counted < 5)
