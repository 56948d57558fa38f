"""Real sites with default plans and policies: outages are waited for, failed runs resume, and stalls are cut off."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from unittest.mock import Mock

import numpy as np
import pytest
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.errors import DiskFull, RoundFailed, RunStateError
from foedus.examples.display import watch
from foedus.privacy.accounting.accountant import epsilon
from foedus.privacy.events import DiscreteGaussianSum
from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.protos.messages import Phase
from foedus.protos.v1 import operations_pb2
from foedus.server.rounds import retries
from loopback import typed
from plain_runs import plain_plan
from real_sites import serving
from rich.console import Console
from secure_trial import SecureTrial

pytestmark = pytest.mark.slow

# Each site adds its own value. Files in its home make it fail in round 2, or stall. Its DP-SGD adds no noise.
TASK = """
import time
from pathlib import Path
from types import SimpleNamespace
import numpy as np
from foedus import ArrayTask
from foedus.privacy.events import DiscreteGaussianSum

HOME = Path(__file__).parent

def train(arrays, job):
    if job.round == 2 and (HOME / "outage").exists():
        while (HOME / "hold").exists():
            time.sleep(0.01)
        with (HOME / "failed").open("a") as file:
            file.write(".")
        raise OSError("the share is not mounted")
    step = 0
    while (HOME / f"stall-in-round-{job.round}").exists():
        (HOME / "stalling").touch()
        job.report(step := step + 1)
        time.sleep(0.05)
    with (HOME / "trained").open("a") as file:
        print(job.round, file=file)
    return {"w": arrays["w"] + np.float32(VALUE)}, 10

class Private(ArrayTask):
    def private_terms(self, job):
        if job.round == 2 and (HOME / "unlisted").exists():
            raise OSError("the share is not mounted")
        noise = DiscreteGaussianSum(l2_sensitivity=1.0, site_variance=25.0, num_sites=1, num_coordinates=1)
        return SimpleNamespace(events=(noise,))

    def train_privately(self, received, job):
        return self.train(received, job)

toy = Private(name="toy", initial=lambda seed: {"w": np.zeros(3, np.float32)}, train=train)
"""
STRICT = 'protections = ["masks"]\n'
DP_SGD = {"unit": "example", "noise_multiplier": 1.0}
NOISE = {"clip_norm": 4.0, "noise": "skellam", "noise_multiplier": 1.0}


@asynccontextmanager
async def federation(folder, values, policy="", task=TASK, **settings):
    async with SecureTrial(folder, **settings) as trial:
        for number, value in enumerate(values):
            source = task.replace("VALUE", str(value))
            trial.homes.append(await trial.add_site(f"site-{number}", source=source, policy=policy))
        trial.sign()
        yield trial


def default_plan(num_sites, cohort=(), **changes):
    values = {"name": "toy", "task": "toy", "rounds": 3, "training": {"steps": 1}, "evaluation": {"every": 0}}
    return plain_plan(**values | {"cohort": {"minimum": num_sites, **dict(cohort)}} | changes)


def reason(trial, run):
    return trial.local.fed.runs.find(run).reason


async def retried(trial, run, number):
    """Wait until the run announces this retry, and return its reason."""
    await trial.until(lambda: f"retry {number} after" in reason(trial, run), f"retry {number}")
    return reason(trial, run)


async def resume(trial, run):
    return await typed(trial.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action="resume")))


async def assert_finishes(trial, run, expected, atol=1e-6):
    shown = await trial.local.ended(run)
    assert (shown.state, shown.reason) == ("finished", "")
    np.testing.assert_allclose(trial.local.model(shown.last_sha256).trainable_D, expected, atol=atol)


def count_charges(home):
    lines = (home.path / "ledger" / "ledger").read_text().splitlines()
    return sum(json.loads(line.partition(" ")[2])["entry"] == "Charge" for line in lines)


@pytest.mark.sample("plain")
@pytest.mark.parametrize(
    ("values", "settings"),
    [
        pytest.param((1, 2), {}, id="plain"),
        pytest.param((1, 2, 3, 4, 5), {"protection": "masks"}, id="masks"),
        pytest.param((1, 2, 3, 4, 5, 6, 7, 8), {"protection": "masks"}, id="masks-of-eight"),
        pytest.param(
            (1, 2, 3, 4, 5),
            {"protection": "masks", "coordinator": "asynchronous", "buffer": {"size": 5}},
            id="asynchronous-masks",
        ),
    ],
)
async def test_passing_failure(tmp_path, values, settings):
    async with federation(tmp_path, values) as trial, serving(trial.local, *trial.homes):
        (trial.homes[0].path / "outage").touch()
        run = await trial.submit(default_plan(len(values), **settings))
        event = await trial.local.happened(run, "run_waiting")
        assert event.detail.startswith("waiting for site-0 (TaskFailed: OSError")
        await retried(trial, run, 2 if len(values) == 2 else 4)
        (trial.homes[0].path / "outage").unlink()
        await assert_finishes(trial, run, 3 * np.mean(values))
    assert [trial.trained(home) for home in trial.homes] == [["1", "2", "3"]] * len(values)


async def test_waiting_session_continues_after_a_restart(tmp_path):
    async with federation(tmp_path, (1, 2, 3, 4, 5), STRICT) as trial:
        homes, port = trial.homes, trial.local.server.port
        (homes[0].path / "outage").touch()
        async with serving(trial.local, *homes):
            run = await trial.submit(default_plan(5, protection="masks"))
            await retried(trial, run, 3)
    (homes[0].path / "outage").unlink()
    async with SecureTrial(tmp_path, listen=f"127.0.0.1:{port}") as trial, serving(trial.local, *homes):
        await assert_finishes(trial, run, 9.0)
        assert trial.attempt(run, 2) == 1
    assert [trial.trained(home) for home in homes] == [["1", "2", "3"]] * 5


async def test_demo_gives_up_on_a_broken_task(tmp_path):
    async with federation(tmp_path, (1,)) as trial, serving(trial.local, *trial.homes):
        (trial.homes[0].path / "outage").touch()
        run = await trial.submit(default_plan(1))
        with pytest.raises(RoundFailed, match="keeps failing: waiting for site-0"):
            await watch(trial.local.home.operator, run, Mock(rounds=1), Console(quiet=True))


async def test_waiting_does_not_charge_distributed_dp_again(tmp_path):
    async with federation(tmp_path, [0.5] * 5) as trial, serving(trial.local, *trial.homes):
        (trial.homes[0].path / "outage").touch()
        run = await trial.submit(default_plan(5, protection="masks", secure=NOISE, rounds=2))
        await retried(trial, run, 4)
        (trial.homes[0].path / "outage").unlink()
        assert (await trial.local.ended(run)).state == "finished"
    assert len({count_charges(home) for home in trial.homes[1:]}) == 1
    lines = (trial.homes[1].path / "ledger" / "ledger").read_text()
    assert lines.count('"purpose":"sum"') == 2


@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_site_outside_its_hours_is_waited_for(tmp_path, protection):
    async with federation(tmp_path, (1, 2, 3)) as trial, serving(trial.local, *trial.homes):
        policy, now = trial.homes[1].policy, datetime.now()
        usual = policy.read_text()
        policy.write_text(f'hours = "{now + timedelta(hours=2):%H:%M}-{now + timedelta(hours=3):%H:%M}"\n{usual}')
        run = await trial.submit(default_plan(3, protection=protection))
        await trial.until(lambda: reason(trial, run).startswith("waiting for site-1 (SiteVeto: it is"), "the wait")
        await resume(trial, run)
        policy.write_text(usual)
        await assert_finishes(trial, run, 6.0)


async def test_site_that_leaves_before_unmasking_is_waited_for(tmp_path, monkeypatch):
    async with federation(tmp_path, (1, 2, 3)) as trial, serving(trial.local, *trial.homes[:2]):
        fed, send, blocked = trial.local.fed, trial.local.fed.sessions.send, [MaskingPhase.ACKS, MaskingPhase.UNMASK]

        def lossy(site, message):
            if site == "site-0" or not blocked or trial.phase(message.work.run) is not blocked[0]:
                send(site, message)

        monkeypatch.setattr(fed.sessions, "send", lossy)
        async with serving(trial.local, *trial.homes[2:]):
            run = await trial.submit(default_plan(3, {"deadline_seconds": 3}, protection="masks", rounds=1))
            for number in (1, 2):
                assert (await retried(trial, run, number)).startswith("waiting for site-1, site-2 (connected")
                assert trial.phase(run) is blocked.pop(0)
            await assert_finishes(trial, run, 2.0)
        assert trial.attempt(run) == 1


@pytest.mark.parametrize("stage", [Stage.KEYS_SENT, Stage.ACKED, Stage.REVEALED])  # sites retry masking themselves
async def test_full_disks_at_the_sites_are_waited_for(tmp_path, monkeypatch, stage):
    save = SecAggStore.save

    def full(self, state, before):
        if state.stage is stage:
            raise DiskFull("no space left on the disk")
        save(self, state, before)

    monkeypatch.setattr(SecAggStore, "save", full)
    async with federation(tmp_path, (1, 2, 3)) as trial, serving(trial.local, *trial.homes):
        run = await trial.submit(default_plan(3, protection="masks", rounds=1))
        assert "(DiskFull: no space left on the disk)" in await retried(trial, run, 5)
        monkeypatch.undo()
        await resume(trial, run)
        await assert_finishes(trial, run, 2.0)
        assert trial.attempt(run) == 1


@pytest.mark.sample
async def test_dp_sgd_retries_that_are_charged_pause_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "CHARGED_DELAYS_SECONDS", (0.1,))
    async with federation(tmp_path, (1, 2)) as trial, serving(trial.local, *trial.homes):
        anna, bert = trial.homes
        (anna.path / "unlisted").touch()
        (anna.path / "outage").touch()
        run = await trial.submit(default_plan(2, privacy=DP_SGD))
        await retried(trial, run, 5)  # these failures come before the charge
        assert count_charges(anna) == 1
        (anna.path / "unlisted").unlink()
        (anna.path / "failed").touch()
        await resume(trial, run)
        await trial.until(lambda: len((anna.path / "failed").read_text()) >= 2, "training has failed twice")
        assert count_charges(anna) >= 1 + 2
        shown = await trial.local.ended(run)
        assert shown.state == "paused"
        assert "4 failed attempts have cost privacy budget, the last at site-0" in shown.reason
        assert "retry_charged" in {notice.code for notice in shown.notices}
        (anna.path / "outage").unlink()
        await resume(trial, run)
        await assert_finishes(trial, run, 4.5)
    assert (count_charges(anna), count_charges(bert)) == (3 + 4, 3)


@pytest.mark.sample("plain")
@pytest.mark.parametrize(
    ("values", "policy", "settings"),
    [
        pytest.param((1, 2), "", {}, id="plain"),
        pytest.param((1, 2, 3, 4, 5), STRICT, {"protection": "masks"}, id="strict-masks"),
        pytest.param(
            (1, 2, 3, 4, 5),
            "",
            {"protection": "masks", "coordinator": "asynchronous", "buffer": {"size": 5}},
            id="asynchronous-masks",
        ),
    ],
)
async def test_failed_run_resumes_after_a_restart_without_training_again(tmp_path, values, policy, settings):
    async with federation(tmp_path, values, policy) as trial:
        first, *others = homes = trial.homes
        (first.path / "outage").touch()
        (first.path / "hold").touch()
        async with serving(trial.local, *homes):
            run = await trial.submit(default_plan(len(values), max_failed_rounds=0, **settings))
            phase = Phase.PREPARE if "buffer" in settings else Phase.TRAIN

            def others_done():
                parts = trial.local.fed.participations.in_phase(run, 2, phase)
                return sum(part.verdict == "accepted" for part in parts) == len(others)

            await trial.until(others_done, "the other updates")
            (first.path / "hold").unlink()
            shown = await trial.local.ended(run)
            assert (shown.state, shown.round) == ("failed", 1)
        port = trial.local.server.port
    (first.path / "outage").unlink()
    async with SecureTrial(tmp_path, listen=f"127.0.0.1:{port}") as trial, serving(trial.local, *homes):
        await resume(trial, run)
        await assert_finishes(trial, run, 3 * np.mean(values))
        assert trial.attempt(run, 2) == 2
        with pytest.raises(RunStateError, match="finished"):
            await resume(trial, run)
    assert [trial.trained(home) for home in homes] == [["1", "2", "3"]] * len(values)


@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_dp_sgd_that_is_under_way_when_the_run_fails_is_not_charged_again(tmp_path, protection):
    async with federation(tmp_path, (1, 2, 3)) as trial, serving(trial.local, *trial.homes):
        failing, slow, _ = trial.homes
        (failing.path / "outage").touch()
        (failing.path / "hold").touch()
        stall = slow.path / "stall-in-round-2"
        stall.touch()
        wanted = default_plan(3, protection=protection, privacy=DP_SGD)
        cohort = wanted.cohort.model_copy(update={"patience_seconds": 1.0})
        run = await trial.submit(wanted.model_copy(update={"cohort": cohort}))
        await trial.until(lambda: (slow.path / "stalling").exists(), "the slow site trains")
        (failing.path / "hold").unlink()
        assert (await trial.local.ended(run)).state == "failed"
        stall.unlink()
        await trial.until(lambda: "2" in trial.trained(slow), "the slow site has finished")
        (failing.path / "outage").unlink()
        await resume(trial, run)
        await assert_finishes(trial, run, 6.0)
    assert count_charges(slow) == 3


@pytest.mark.sample("none")
@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_site_that_restarts_while_training_can_still_pay_for_the_last_round(tmp_path, protection):
    noise = DiscreteGaussianSum(l2_sensitivity=1.0, site_variance=25.0, num_sites=1, num_coordinates=1)
    budget = f"datasets.site = {{ max_epsilon = {epsilon([noise] * 3, 1e-5) + 1e-6}, delta = 1e-5 }}\n"
    async with federation(tmp_path, (1, 2, 3), budget) as trial:
        await trial.start_sites(trial.homes)
        home = trial.homes[0]
        (stall := home.path / "stall-in-round-2").touch()
        run = await trial.submit(default_plan(3, {"deadline_seconds": 4}, protection=protection, privacy=DP_SGD))
        await trial.until(lambda: (home.path / "stalling").exists(), "the site trains")
        await trial.disconnect("site-0")
        assert (count_charges(home), trial.trained(home)) == (2, ["1"])
        await trial.until(lambda: "site-0" in reason(trial, run), "the server misses the site")
        stall.unlink()
        await trial.start_sites([home])
        await assert_finishes(trial, run, 6.0)
        assert not trial.fed.runs.has_notice(run, "retry_charged")
    assert count_charges(home) == 3


@pytest.mark.usefixtures("without_review")
async def test_round_limit_ends_a_masked_run_until_the_site_raises_it(tmp_path):
    async with federation(tmp_path, (1, 2, 3, 4, 5), STRICT) as trial, serving(trial.local, *trial.homes):
        policy = trial.homes[0].policy
        usual = policy.read_text()
        policy.write_text(f"max_rounds = 1\n{usual}")
        run = await trial.submit(default_plan(5, protection="masks"))
        shown = await trial.local.ended(run)
        assert (shown.state, shown.round) == ("failed", 1)
        assert "site-0 refused (BudgetExhausted" in shown.reason
        policy.write_text(usual)
        await resume(trial, run)
        await assert_finishes(trial, run, 9.0)


@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_endless_progress_does_not_hold_the_round(tmp_path, protection):
    async with federation(tmp_path, [1] * 10, heartbeat_seconds=0.5) as trial, serving(trial.local, *trial.homes):
        (trial.homes[9].path / "stall-in-round-1").touch()
        rule = {"name": "mean"} if protection == "masks" else {"name": "multi-krum", "f": 1}
        cohort = {"quorum": 9, "deadline_seconds": 4}
        run = await trial.submit(default_plan(10, cohort, protection=protection, aggregator=rule, rounds=1))
        await assert_finishes(trial, run, 1.0, atol=0.01)
        assert trial.verdicts(run)["site-9"] == "absent"


SLOW_EVALUATION = """
import time
import torch
from foedus import TorchTask

class Scans:
    def __len__(self):
        return 80

    def __getitem__(self, index):
        time.sleep(0.1)
        return torch.ones(3)

toy = TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(3, 1),
    loss=lambda model, batch: model(batch).square().mean(),
    train_data=lambda: [torch.ones(3)] * 8,
    test_data=Scans,
    evaluation_batch_size=1,
)
"""


async def test_evaluation_may_take_longer_than_the_deadline(tmp_path):
    from foedus.client_sdk.tasks.entry import load_task

    async with federation(tmp_path, [0], task=SLOW_EVALUATION, heartbeat_seconds=0.5) as trial:
        model = (await asyncio.to_thread(load_task, "toy.py:toy", {}, trial.homes[0].path)).initial(0)
        async with serving(trial.local, *trial.homes):
            await trial.local.ended(await trial.local.submit(default_plan(1, rounds=1), model))  # imports torch
            plan = default_plan(1, {"deadline_seconds": 4}, rounds=1, evaluation={"every": 1})
            shown = await trial.local.ended(await trial.local.submit(plan, model))
    weight_and_bias = trial.local.model(shown.last_sha256).trainable_D
    assert shown.rounds[0].evaluation_metrics["loss"] == pytest.approx(weight_and_bias.sum() ** 2, rel=1e-4)
