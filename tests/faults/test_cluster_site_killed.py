"""A run ends with the same model after a site that trains on several ranks is terminated or killed."""

import time
from collections.abc import Callable
from pathlib import Path

import cluster_faulty
import psutil
import pytest
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.tasks.entry import load_task
from foedus.plan import Cohort, Evaluation, LocalTraining
from plain_runs import plain_plan
from server_constants import TunedFederation

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SECONDS = 240.0
SITE = "st-anna"
CLUSTER = {"micro_batch_size": 2, "checkpoint_seconds": 0.01}


def wait_until(condition: Callable[[], object]) -> None:
    until = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < until, "it did not happen"
        time.sleep(0.05)


@pytest.mark.timeout(900)
def test_a_site_on_a_cluster_goes_on_where_it_was(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    notes.mkdir()
    parameters = {"faults": [], "notes": str(notes)}
    entry = f"{cluster_faulty.__file__}:task"
    plan = plain_plan(
        name="faulty",
        task="faulty",
        rounds=1,
        cohort=Cohort(minimum=1, deadline_seconds=300),
        evaluation=Evaluation(every=0),
        training=LocalTraining(steps=12, batch_size=8, optimizer="adamw", learning_rate=0.02),
    )
    initial = load_task(entry, parameters, tmp_path).initial(0)
    with TunedFederation(tmp_path, settings={"heartbeat_seconds": 0.5}) as federation:
        federation.start_server()
        home = federation.add_site(SITE, entry, parameters, layout=ParallelLayout(dp=2), cluster=CLUSTER)
        federation.start_site(SITE)

        def saved() -> int:
            steps = [int(path.parent.name.split("-")[1]) for path in home.checkpoints.rglob("step-*/manifest")]
            return max(steps, default=0)

        def ranks() -> list[int]:
            pids = [int(path.read_text()) for path in notes.glob("rank-*.pid")]
            return [pid for pid in pids if psutil.pid_exists(pid)]

        (notes / "slow").touch()
        run = federation.submit(plan, initial)
        wait_until(lambda: saved() >= 2)
        assert len(ranks()) == 2
        assert federation.terminate(SITE) == 0
        assert not ranks()
        before = saved()
        assert before >= 2

        federation.start_site(SITE)
        wait_until(lambda: saved() > before)
        federation.kill(SITE)
        wait_until(lambda: not ranks())

        (notes / "slow").unlink()
        federation.start_site(SITE)
        disturbed = federation.wait(run, seconds=SECONDS)
        calm = federation.wait(federation.submit(plan, initial), seconds=SECONDS)
        assert (disturbed.state, calm.state) == ("finished", "finished")
        digests = [federation.fetch(one.id, "last", tmp_path / one.id) for one in (disturbed, calm)]
        assert digests[0] == digests[1]
        assert f'"steps": {before}' in federation.log(SITE)
        wait_until(lambda: not ranks())
