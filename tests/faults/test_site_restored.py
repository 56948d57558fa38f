"""A site's process is killed, and its home is replaced by a snapshot, in a run with all three defences."""

import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest
from foedus.server.config import ServerHome
from release_federation import Federation

pytestmark = pytest.mark.slow

TASK = Path(__file__).parents[1] / "support" / "release_private_task.py"
PLAN = """
name = "toy"
task = "toy"
model = "initial"
rounds = 6
protection = "auto"
aggregator = { name = "trimmed-mean", f = 1 }
privacy = { tune = "auto", target_epsilon = 7.9 }
"""
SITES = range(4)


def wait_until(condition):
    deadline = time.monotonic() + 200
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_a_restored_site_stays_within_its_budget(tmp_path):
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index in SITES:
            federation.enrol(index, task=TASK, policy={"protections": ["masks", "committee"], "max_epsilon": 8.0})
        home, snapshot = federation.home(0), shutil.copytree(federation.home(0), tmp_path / "snapshot")
        federation.sign_roster()
        for index in SITES:
            federation.start(index)
        federation.json("task", "init", f"{TASK}:task_for", tmp_path / "initial", "--with", "index=0")
        (tmp_path / "plan.toml").write_text(PLAN)
        run = federation.json("run", "submit", tmp_path / "plan.toml")["id"]
        wait_until(lambda: federation.log("server").count("round_committed") >= 3)
        federation.json("run", "pause", run)
        wait_until(lambda: federation.show(run).state == "paused")

        def list_trainings(folder):
            uses = (entry.get("use", {}) for entry in federation.json("ledger", "export", "--home", folder))
            return [use for use in uses if use.get("purpose") == "training"]

        federation.kill(home.name)
        lost = list_trainings(home)
        shutil.rmtree(home)
        snapshot.rename(home)
        federation.start(0)
        wait_until(lambda: "ledger_recovered" in federation.log(home.name))
        federation.json("run", "resume", run)
        federation.finish(run)
        trainings = list_trainings(home)
        (balance,) = federation.json("ledger", "show", "--home", home)

    assert len(lost) >= 3
    assert trainings[:3] == lost[:3]
    assert [use["round"] for use in trainings] == [1, 2, 3, 4, 5, 6]
    assert balance["price"]["epsilon"] == pytest.approx(7.9, abs=0.05)
    with closing(sqlite3.connect(ServerHome(tmp_path / "server").database)) as db:
        reported = dict(db.execute("SELECT site, training_epsilon FROM privacy_reports"))
    assert 7.85 < reported[home.name] <= 8
