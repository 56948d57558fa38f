"""Site state on real processes: kill -9, lost receipts and rejected updates neither lose nor repeat a change."""

from __future__ import annotations

import pytest
import stateful_task
from foedus.client_sdk.storage.state_store import StateStore
from foedus.plan import Cohort, Evaluation
from kill_sweep import (
    Sweep,
)
from stateful_task import list_kept, list_marked, to_rounds

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SITES = "abc"
# In order: the state is written but not in place; it is in place without its update; both are stored; the server has
# the update but the receipt is lost; the receipt is stored; the update is counted but the site does not know; it does.
CRASH_POINTS = ["before select", "before adopt", "adopt", "before record_receipt", "record_receipt"]
CRASH_POINTS += ["before release", "release"]


@pytest.fixture
def sweep(new_trial):
    return Sweep(new_trial(start=False))


@pytest.fixture
def trial(sweep):
    return sweep.trial


def add_sites(sweep, **first):
    trial = sweep.trial
    for index, site in enumerate(SITES):
        options = {"index": index, "folder": str(trial.toy)} | (first if index == 0 else {})
        trial.fed.add_site(site, f"{stateful_task.__file__}:make", options)
    trial.fed.sign_roster()
    for site in SITES:
        sweep.start_site(site)


def submit(trial, rounds, quorum=3, **fields):
    cohort = Cohort(minimum=3, quorum=quorum, deadline_seconds=60)
    plan = trial.plan(rounds, cohort=cohort, evaluation=Evaluation(every=0), **fields)
    return trial.fed.submit(plan, stateful_task.make().initial(0))


def check(trial, run):
    """Compare each site's state with the final model, and return the rounds that were counted for site a."""
    trial.finished(run)
    model_D = trial.model(run)
    for index, site in enumerate(SITES):
        store = StateStore(trial.folder / site / "state")
        trial.until((store.folder / run / "ended").exists, f"{site} learns of the run's end")
        assert list_kept(store.open_counted(run)) == list_marked(model_D, index), site
        assert len([path for path in (store.folder / run).iterdir() if path.is_dir()]) == 1
    return to_rounds(list_marked(model_D, 0))


def run_with_crash(sweep, point, rounds, **fields):
    sweep.kill_at(point, "a")
    run = submit(sweep.trial, rounds, **fields)
    sweep.wait_for_kill("a")
    sweep.start_site("a")
    return run


@pytest.mark.parametrize("protection", ["none", "masks"])
def test_site_killed_at_each_step(sweep, trial, protection):
    add_sites(sweep)
    for point in CRASH_POINTS:
        if protection == "masks" and point.endswith("record_receipt"):
            continue  # the session's own store records masked uploads
        assert check(trial, run_with_crash(sweep, point, 3, protection=protection)) == [1, 2, 3], point


def test_site_killed_in_the_last_round_learns_afterwards_that_it_was_counted(sweep, trial):
    add_sites(sweep)
    sweep.kill_at("before record_receipt", "a")
    run = submit(trial, 2)
    sweep.wait_for_kill("a")
    trial.finished(run)
    assert StateStore(trial.folder / "a" / "state").find_counted_round(run) == 1
    sweep.start_site("a")
    assert check(trial, run) == [1, 2]


def test_server_and_site_killed_with_an_accepted_update(sweep, trial):
    add_sites(sweep)
    (gate := trial.toy / "hold-b-2").touch()
    run = submit(trial, 3)
    trial.until(lambda: trial.verdicts(run, 2)["a"] == "accepted", "the update of a is accepted")
    trial.fed.kill("server")
    trial.fed.kill("a")
    gate.unlink()
    trial.fed.start_server()
    sweep.start_site("a")
    assert check(trial, run) == [1, 2, 3]


def test_rejected_update_leaves_the_state_unchanged(sweep, trial):
    add_sites(sweep, invalid_in=[2, 4])
    run = submit(trial, 4, quorum=2)
    assert check(trial, run) == [1, 3]
    assert [trial.verdicts(run, round)["a"] for round in (2, 4)] == ["rejected"] * 2


def test_accepted_update_of_a_stopped_run_leaves_the_state_unchanged(sweep, trial):
    add_sites(sweep)
    (trial.toy / "hold-b-2").touch()
    run = submit(trial, 3)
    trial.until(lambda: trial.verdicts(run, 2)["a"] == "accepted", "the update of a is accepted")
    trial.change(run, "stop")
    store = StateStore(trial.folder / "a" / "state")
    trial.until((store.folder / run / "ended").exists, "a learns of the run's end")
    assert to_rounds(list_kept(store.open_counted(run))) == [1]
