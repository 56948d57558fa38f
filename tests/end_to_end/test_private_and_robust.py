"""The README's plan with all three defences, among unequal sites that require secure aggregation and have a budget."""

import asyncio
import itertools
import re
from contextlib import suppress

import committee_task
import numpy as np
import pytest
import tuning_site
from agreement_reference import agree
from committee_federation import Consortium, make_plan
from foedus.client_sdk.agent.connection.base_worker import BaseWorker
from foedus.client_sdk.agent.policy.ledger.entries import Charge
from foedus.client_sdk.agent.rounds.budget import open_ledger
from foedus.client_sdk.config import LedgerSettings
from foedus.plan import Plan
from foedus.privacy.committee.protocol import descriptor
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.protos.v1 import operations_pb2
from foedus.researcher.commands.run_format import format_run
from foedus.researcher.dashboard.pages.report import render
from foedus.server.api.operator import operations
from foedus.server.protection.committee import collection, substitution

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

STRICT = 'protections = ["masks", "committee"]\n[datasets.site]\nmax_epsilon = 8.0\ndelta = 1e-5\n'
PLAN = {
    "name": "toy",
    "task": "toy",
    "rounds": 6,
    "protection": "auto",
    "aggregator": {"name": "robust"},
    "privacy": {"tune": "auto", "target_epsilon": 8},
    "evaluation": {"every": 0},
}


async def submit_signed(world, **keys):
    world.sign(range(4), lists_submitter=True)
    async with operations(world.submitter) as stub:
        return await world.local.submit(Plan.model_validate(PLAN | keys), tuning_site.make().initial(0), stub=stub)


async def test_four_strict_sites_withstand_the_informed_attacker(tmp_path, monkeypatch):
    monkeypatch.setattr(committee_task, "ENTRY", f"{tuning_site.ENTRY}_unequal")
    stages, run_job = [], substitution.run_job

    def record(fed, job, *arguments):
        stages.append(job.descriptor.stage)
        return run_job(fed, job, *arguments)

    monkeypatch.setattr(substitution, "run_job", record)
    async with Consortium(tmp_path) as world:
        await world.set_up(4, range(4), arguments={2: {"attacks": True}}, policies=dict.fromkeys(range(4), STRICT))
        run = await submit_signed(world)
        await world.until(lambda: world.fed.runs.find(run).state not in ("queued", "running"), seconds=400)
        assert tuning_site.score((await world.finished(run)).arrays()) > 0.88
        plan = world.fed.runs.find(run).plan
        assert (plan.protection, plan.aggregator.name) == ("committee", "agreement")
        assert not world.notices(run).keys() & {"signature_mismatch", "rule_on_weights", "committee_zero_result"}
        # Round 1 measures the scales, so the noise level is known from round 3 on.
        assert stages == [Stage.RANGES, Stage.UPDATE, Stage.RANGES, *[Stage.UPDATE] * 5]
        assert not world.notices(run).keys() & {"committee_rounding", "committee_joined_late", "committee_failed"}
        parts = world.parts(run, 3)
        assert min(parts, key=lambda site: parts[site].weight) == "s2"
        for home in world.homes.values():
            charges = [one for one in open_ledger(home, LedgerSettings()).chain.entries() if isinstance(one, Charge)]
            assert len(charges) == 6
            assert 7.9 < charges[-1].epsilon <= 8


async def test_updates_beyond_the_public_ranges_still_count_and_are_charged_once(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.setattr(committee_task, "ENTRY", f"{tuning_site.ENTRY}_unequal")
    monkeypatch.setattr(descriptor, "PUBLIC_BITS", 7)
    refuse, leave = BaseWorker._refuse, collection.leave_public_ranges
    count, has_left = itertools.count(), asyncio.Event()

    def note_leaving(*arguments):
        has_left.set()
        return leave(*arguments)

    async def refuse_late(*arguments):
        """After two refusals, the stage has missed its quorum. The others must not count against the next one."""
        with suppress(TimeoutError):
            await asyncio.wait_for(has_left.wait(), 2 if next(count) >= 2 else 0)
        await refuse(*arguments)

    monkeypatch.setattr(collection, "leave_public_ranges", note_leaving)
    monkeypatch.setattr(BaseWorker, "_refuse", refuse_late)
    async with Consortium(tmp_path) as world:
        await world.set_up(4, range(4), policies=dict.fromkeys(range(4), STRICT))
        run = await submit_signed(world, rounds=3)
        await world.until(lambda: world.fed.runs.find(run).state not in ("queued", "running"), seconds=200)
        assert tuning_site.score((await world.finished(run)).arrays()) > 0.88
        assert "work_refused" in caplog.messages
        assert all(part.weight for number in (2, 3) for part in world.parts(run, number).values())
        assert not any("exceed the range" in notice.text for notice in world.notices(run).values())
        for home in world.homes.values():
            assert sum(isinstance(one, Charge) for one in open_ledger(home, LedgerSettings()).chain.entries()) == 3


@pytest.mark.parametrize("protection", ["none", "committee"])
@pytest.mark.parametrize("parameters", [{"rounds": 5}, {"rounds": 11}])
async def test_scores_survive_a_restart_and_a_change_of_members(tmp_path, protection, parameters):
    """Site s4 reverses its updates. The second run is interrupted, and must still equal the first."""
    plan = make_plan("agreement", 5, {"parameters": parameters}, protection=protection, cohort={"minimum": 5})
    async with Consortium(tmp_path) as world:
        await world.set_up(5, range(4), scales={4: -2.0})
        first = await world.submit(plan)
        expected = await world.finished(first)
        run = await world.submit(plan.model_copy(update={"rounds": 2}))
        await world.finished(run)
        await world.server.aclose()
        await world.start_server()
        world.sign(range(1, 5))
        async with operations(world.submitter) as stub:
            await stub.ExtendRun(operations_pb2.ExtendRunRequest(run=run, rounds=3))
        resumed = await world.finished(run)
        np.testing.assert_allclose(resumed.trainable_D, expected.trainable_D, atol=1e-5)  # the dither is random

        values, scores = committee_task.start_values(), np.zeros(5)
        for number in range(1, 6):
            steps = [committee_task.compute_step(values, i, number, -2.0 if i == 4 else 1.0) for i in range(5)]
            step, _, scores = agree(steps, 1, [len(values)], scores, **parameters)
            values = values + step
            assert [part.score for part in world.parts(run, number).values()] == pytest.approx(scores, abs=0.01)
        moved = np.linalg.norm(values - committee_task.start_values())
        assert np.linalg.norm(expected.trainable_D - values) < 0.003 * moved

        assert not world.fed.registry.list_distrusted(0, 1)  # a low weight is not a rejection

        shown = await world.local.show(run)
        text, page = format_run(shown), render(shown.to_json())
        assert re.search(r"s0 +█████ +100%", text)
        assert world.parts(run, 5)["s4"].weight < 0.5 * world.parts(run, 5)["s0"].weight
        if parameters["rounds"] < 10:  # the scores of a long run react too slowly for a warning after five rounds
            assert re.search(r"s4 +..[▁-▄]{3} ", text)
            assert "s4 kept opposing" in text
            assert "s4 kept opposing" in page
        assert "s0 had a low weight in 0 of 5 rounds" in page
