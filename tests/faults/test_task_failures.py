"""Task code fails, crashes or hangs at sites started with ``foedus site up``, and their runs still finish."""

import re
import signal
import time
from pathlib import Path

import numpy as np
import psutil
import pytest
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.tasks.entry import load_task
from foedus.errors import FoedusError
from foedus.extensions.analytics.query import Query
from foedus.plan import Cohort, Evaluation, LocalTraining
from plain_runs import plain_plan
from troubled_sites import SITES, TROUBLED, add, mean_update, submit, told, troubled_pids

pytestmark = [pytest.mark.faults, pytest.mark.slow]


def block(trial):
    before = len(troubled_pids(trial))
    (trial.toy / "a.train.1").write_text("hang")
    run = submit(trial, 1)
    trial.until(lambda: len(troubled_pids(trial)) > before, "the task hangs")
    return run, [psutil.Process(pid) for pid in troubled_pids(trial)[before:]]


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        pytest.param("segfault", "crashed.*SIGSEGV", id="segfault"),
        pytest.param("killed", "SIGKILL", id="killed"),
        pytest.param("hang", "hung", id="hang"),
    ],
)
def test_the_operator_learns_the_kind_and_the_site_trains_in_the_next_round(trial, kind, reason):
    add(trial, "a")
    add(trial, "b")
    (trial.toy / "a.train.1").write_text(kind)
    run = submit(trial, 2, cohort=Cohort(minimum=2, quorum=1, deadline_seconds=40))
    trial.finished(run, 120)
    first = told(trial, run, "a")[0]
    assert first.code == "TaskFailed"
    assert re.search(reason, first.reason)
    np.testing.assert_allclose(trial.model(run), mean_update("b") + mean_update("ab"), rtol=1e-5)
    assert trial.fed.log("a").count("session_opened") == 1
    assert kind == "killed" or "in misbehave" in trial.fed.log("a")
    assert not any(map(psutil.pid_exists, troubled_pids(trial)))


@pytest.mark.parametrize("stage", ["load", "train.2"])
def test_a_round_waits_for_a_setup_that_outlasts_the_deadline(trial, stage):
    add(trial, "a")
    add(trial, "b")
    trial.until(lambda: "session_opened" in trial.fed.log("a"), "the site has loaded its task")
    (trial.toy / "a.train.1").write_text("killed")  # so round 2 needs a new worker
    (trial.toy / f"a.{stage}").write_text("busy 14")
    cohort = Cohort(minimum=2, quorum=1, deadline_seconds=10, straggler_factor=10)
    run = submit(trial, 2, cohort=cohort, evaluation=Evaluation(every=0))
    trial.finished(run, 120)
    assert not (trial.toy / f"a.{stage}").exists()
    np.testing.assert_allclose(trial.model(run), mean_update("b") + mean_update("ab"), rtol=1e-5)


def test_stopping_the_run_or_the_site_ends_a_blocked_task(trial):
    add(trial, "a")
    run, processes = block(trial)
    trial.change(run, "stop")
    trial.until(lambda: not any(process.is_running() for process in processes), "the worker has ended")
    assert "not_stopping" in trial.fed.log("a")
    second = submit(trial, 1)
    trial.finished(second)
    np.testing.assert_allclose(trial.model(second), mean_update("a"))

    _, processes = block(trial)
    assert trial.fed.terminate("a") == 0
    assert not any(process.is_running() for process in processes)


def test_a_site_in_a_crash_loop_cannot_hold_the_round_open(trial):
    """Each restart brings new progress, so the deadline alone would never expire."""
    add(trial, "a")
    add(trial, "b")
    (trial.toy / "a.train.1").write_text("endless")
    run = submit(trial, 1, cohort=Cohort(minimum=2, quorum=1, deadline_seconds=8), evaluation=Evaluation(every=0))
    kills = 0
    while trial.fed.show(run).state != "finished":
        assert kills < 100
        if len(troubled_pids(trial)) > 2 * kills:
            time.sleep(1)  # heartbeats carry its progress
            trial.fed.kill("a")
            kills += 1
            (trial.toy / "a.train.1").write_text("endless")
            trial.fed.start_site("a")
        time.sleep(0.1)
    assert kills >= 2
    assert trial.verdicts(run, 1) == {"a": "absent", "b": "accepted"}
    np.testing.assert_allclose(trial.model(run), mean_update("b"))


def test_a_killed_site_leaves_no_process(trial):
    add(trial, "a")
    _, processes = block(trial)
    trial.signal("a", signal.SIGKILL)
    trial.until(lambda: not any(process.is_running() for process in processes), "the worker has ended")


def test_a_task_may_change_its_working_directory(trial):
    add(trial, "a", start=False)
    (trial.toy / "a.train.1").write_text("chdir")
    trial.spawn("a", [*trial.command, "site", "up", "--home", "a"], cwd=trial.folder)
    run = submit(trial, 2, max_failed_rounds=0)
    trial.finished(run)
    np.testing.assert_allclose(trial.model(run), 2 * mean_update("a"))


def test_the_site_process_does_not_load_the_model(trial):
    add(trial, "a", size=(size := 25_000_000))
    trial.connected("a")

    def peak_bytes():
        status = Path(f"/proc/{trial.fed.processes['a'].pid}/status").read_text()
        return 1024 * int(re.search(r"VmHWM:\s+(\d+)", status)[1])

    before = peak_bytes()
    trial.finished(submit(trial, 2, size=size), 240)
    assert peak_bytes() - before < 4 * size / 2


def test_a_crash_while_reading_records_costs_one_query(trial):
    for site in SITES:
        add(trial, site, start=False)
        parameters = {"folder": str(trial.toy), "site": site}
        trial.fed.open_records(site, f"{TROUBLED}:records", parameters, policy={"columns": ["age"]})
        trial.fed.start_site(site)
    trial.fed.sign_roster()
    trial.connected(*SITES)
    query = Query.model_validate({"name": "ages", "questions": [{"kind": "count", "column": "age"}]})
    (trial.toy / "c.query").write_text("segfault")
    with pytest.raises(FoedusError):
        trial.fed.ask(query)
    assert "SIGSEGV" in trial.fed.log("c")
    assert trial.fed.ask(query).answers[0].estimates[0].value == 100
    assert trial.fed.log("c").count("session_opened") == 1


def test_a_rank_logs_the_unreadable_example_at_the_site(trial):
    (source := trial.folder / "scans.py").write_text(
        "import torch\nfrom foedus import TorchTask\n"
        "from foedus.client_sdk.config.cluster import ClusterSettings\n"
        "ClusterSettings.max_restarts = 0\n"
        "class Scans:\n"
        "    def __len__(self): return 32\n"
        "    def __getitem__(self, index): return open('/patient-Z') if index == 17 else torch.ones(3)\n"
        "task = TorchTask(name='toy', model=lambda: torch.nn.Linear(3, 1), loss=lambda m, b: m(b).mean(), "
        "train_data=Scans)\n"
    )
    trial.fed.add_site("a", f"{source}:task", layout=ParallelLayout(dp=2))
    trial.fed.start_site("a")
    plan = plain_plan(name="toy", task="toy", rounds=1, training=LocalTraining(epochs=1), max_failed_rounds=0)
    run = trial.fed.submit(plan, load_task(f"{source}:task", {}, trial.folder).initial(0))
    done = trial.fed.wait(run, seconds=240)
    assert "FileNotFoundError" in told(trial, run, "a")[0].reason
    assert "patient-Z" not in str(done)
    assert re.search("patient-Z.*example at index 17", trial.fed.log("a"))
