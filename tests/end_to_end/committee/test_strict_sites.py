"""Sites that refuse plain updates take part in committee runs with default plans on a real server."""

from __future__ import annotations

import pytest
from committee_federation import Consortium, make_plan
from committee_task import assert_close, follow, trimmed_mean
from opt_outs import format_open_policy

pytestmark = pytest.mark.slow

STRICT = 'protections = ["committee"]\n'


def set_policies(made, policy):
    for home in made.homes.values():
        tasks = home.policy.read_text().partition("\n[tasks.")[2]
        home.policy.write_text(format_open_policy(policy, f"[tasks.{tasks}"))


def list_refusals(made, run, rounds):
    return [part.reason for round in rounds for part in made.parts(run, round).values() if part.verdict == "refused"]


@pytest.mark.usefixtures("without_review")
async def test_five_strict_sites_need_consent_only_for_krum(tmp_path):
    async with Consortium(tmp_path) as made:
        await made.set_up(5)
        set_policies(made, STRICT)
        model = await made.finished(run := await made.submit(make_plan(rounds=2, evaluation={"every": 0})))
        assert_close(model.trainable_D, follow(trimmed_mean, 1, range(5), (1, 2)))
        assert made.trained(run) == [[1, 2]] * 5
        assert list_refusals(made, run, (1, 2)) == []

        run = await made.submit(make_plan("krum", evaluation={"every": 0}), seed=1)
        await made.waits(run, "committee.allow_exposure")
        assert made.trained(run) == [[]] * 5
        set_policies(made, STRICT + "committee.allow_exposure = true\n")
        made.skip(3600, run)
        await made.finished(run)


async def test_strict_sites_that_allow_mixed_models_finish_an_asynchronous_run(tmp_path):
    async with Consortium(tmp_path) as made:
        await made.set_up(7)
        set_policies(made, STRICT + "secure.mixed_models = true\n")
        plan = make_plan(rounds=6, coordinator="asynchronous", buffer={"size": 5}, evaluation={"every": 0})
        await made.finished(run := await made.submit(plan))
        assert list_refusals(made, run, range(1, 7)) == []


async def test_five_strict_sites_wait_for_one_that_is_offline(tmp_path):
    async with Consortium(tmp_path) as made:
        await made.set_up(5)
        set_policies(made, STRICT)
        await made.stop(4)
        run = await made.submit(make_plan(evaluation={"every": 0}, cohort={"reconnect_seconds": 0}))
        assert "s4 (not connected)" in await made.waits(run, "its limits need 5 sites")
        await made.start([4])
        assert_close((await made.finished(run)).trainable_D, follow(trimmed_mean, 1, range(5), (1,)))


@pytest.mark.sample
async def test_site_that_waited_for_an_offline_one_is_in_the_retry(tmp_path):
    async with Consortium(tmp_path) as made:
        await made.set_up(5)
        home = made.homes["s0"]
        home.policy.write_text("secure.min_survivors = 5\n" + home.policy.read_text())
        await made.stop(4)
        run = await made.submit(make_plan(evaluation={"every": 0}, cohort={"reconnect_seconds": 0}))
        await made.waits(run, "s0 (its limits need 5 sites")
        await made.start([4])
        assert_close((await made.finished(run)).trainable_D, follow(trimmed_mean, 1, range(5), (1,)))


@pytest.mark.usefixtures("without_review")
async def test_site_whose_limits_are_not_met_is_left_out(tmp_path):
    async with Consortium(tmp_path) as made:
        await made.set_up(6, range(4))
        home = made.homes["s4"]
        home.policy.write_text("secure.min_survivors = 6\n" + home.policy.read_text())
        home = made.homes["s5"]
        home.policy.write_text("smallest_cohort = 7\n" + home.policy.read_text())
        run = await made.submit(make_plan(evaluation={"every": 0}, cohort={"quorum": 4}))
        assert_close((await made.finished(run)).trainable_D, follow(trimmed_mean, 1, range(4), (1,)))
        assert "the site requires 6" in made.notices(run)["committee_not_allowed"].text
