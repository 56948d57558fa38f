"""An asynchronous run loses no buffered update or local training when the server is killed."""

from __future__ import annotations

import pytest
from foedus.plan import Buffer
from kill_sweep import (
    Sweep,
)

pytestmark = pytest.mark.faults


def test_killed_while_the_buffer_fills(trial):
    for site, value in (("a", 2.0), ("slow", 8.0)):
        trial.add(site, value)
    trial.connected("a", "slow")
    trial.hold("train", "slow")
    run = trial.submit(trial.plan(rounds=1, coordinator="asynchronous", buffer=Buffer(size=2)))
    trial.journalled("slow train 1")
    trial.until(lambda: trial.verdicts(run, 1)["a"] == "accepted", "the update of a")
    trial.fed.kill("server")
    trial.fed.start_server()
    trial.let_go("train", "slow")
    trial.finished(run)
    assert trial.model(run).tolist() == [5.0] * 4
    assert sorted(line for line in trial.journal() if " train " in line) == ["a train 1", "slow train 1"]


def test_killed_before_the_first_assignment(new_trial):
    """The restarted server has no site to ask yet, which must not count as a failed attempt."""
    sweep = Sweep(new_trial(start=False))
    sweep.add_sites({"a": 2.0, "b": 8.0})
    plan = sweep.trial.plan(rounds=1, coordinator="asynchronous", buffer=Buffer(size=2), max_failed_rounds=0)
    sweep.assert_mean(sweep.run(plan, server="opening round"), {"a": 2.0, "b": 8.0})
