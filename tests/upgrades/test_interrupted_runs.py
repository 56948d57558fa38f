"""The current code finishes the runs that a release left in mid-round, unless they are retired.

See ``write_homes.py`` and ``write_modes.py`` for the recordings.
"""

import shutil

import numpy as np
import pytest
from foedus.errors import FoedusError
from release import V0_2
from release_federation import INTERRUPTED, reference_committee, reference_model, reference_scaffold
from release_state import (
    each_recording,
    finish_study,
    list_uses,
    open_database,
    opt_out,
    read_reported,
    set_clock_after_kill,
)

pytestmark = pytest.mark.slow

SITES = range(5)
NAMES = [f"site-{index}" for index in SITES]
REFERENCES = {"committee": reference_committee, "scaffold": reference_scaffold}


def resume(federation, sites=SITES):
    """Start the server and the sites, and return the interrupted run."""
    federation.start_server()
    (run,) = (run["id"] for run in federation.json("run", "ls") if run["state"] == "running")
    for index in sites:
        federation.start(index)
    return run


def read_ledgers(federation):
    return [federation.json("ledger", "export", "--home", federation.home(index)) for index in federation.sites]


def wait_for_reason(federation, run, text):
    """Wait until a run that has not ended says this."""
    try:
        shown = federation.wait(run, lambda shown: shown.state != "running" or text in shown.reason, seconds=60)
    except FoedusError:  # the assertion shows the reason
        shown = federation.show(run)
    assert (shown.state, text in shown.reason) == ("running", True), shown.reason


def check_finishes(federation, name, run=None):
    """Opt out, and finish the run. Without ``run``, the processes are yet to start."""
    ledgers = read_ledgers(federation)
    opt_out(federation)
    shown = federation.finish(run := run or resume(federation))
    models = [REFERENCES[name](rounds=number, seed=INTERRUPTED[name]["seed"]) for number in range(1, 5)]
    np.testing.assert_allclose(federation.last_model(run), models[-1], atol=1e-4)
    federation.json("server", "audit", federation.folder / "server")

    assert {one.site: one.status for one in shown.sites} == dict.fromkeys(NAMES, "member")
    best = np.argmin([model_D[0] for model_D in models])  # the task's loss
    assert best == {"scaffold": 0, "committee": 3}[name], "one best model precedes the upgrade"
    assert shown.best_sha256 == shown.rounds[best].model_sha256
    for index, before in zip(SITES, ledgers, strict=True):
        assert (federation.home(index) / "trained-rounds").read_text().split() == list("121234"), "no round twice"
        assert federation.json("ledger", "export", "--home", federation.home(index))[: len(before)] == before
        federation.json("ledger", "verify", "--home", federation.home(index))


@each_recording("homes", states_opt_outs=True)
def test_interrupted_run_finishes(federation, recording, monkeypatch):
    set_clock_after_kill(federation, monkeypatch)
    check_finishes(federation, recording.folder.partition("-")[0], resume(federation))


@each_recording("homes", retired=False, states_opt_outs=False)
@pytest.mark.sample("0.7.0-committee-sqlite")
def test_interrupted_run_waits_for_the_opt_outs_and_then_finishes(federation, recording, monkeypatch):
    """The sites' tables have a budget, which now also covers the task, whose earlier runs had no noise."""
    set_clock_after_kill(federation, monkeypatch)
    ledgers, run = read_ledgers(federation), resume(federation)
    wait_for_reason(federation, run, "approval pending")
    federation.approve_everywhere()  # which cannot lift the budget
    wait_for_reason(federation, run, "foedus site policy --max-epsilon none")
    assert read_ledgers(federation) == ledgers
    check_finishes(federation, recording.folder.partition("-")[0], run)


@each_recording("plain", retired=False, states_opt_outs=False)
def test_approved_plain_run_waits_for_the_command_that_it_names(federation):
    ledgers, run = read_ledgers(federation), resume(federation, federation.sites)
    command = "site policy --max-epsilon none --profile open"
    wait_for_reason(federation, run, f"'foedus {command}'")
    assert read_ledgers(federation) == ledgers
    for index in federation.sites:
        findings = federation.invoke("site", "doctor", "--home", federation.home(index))
        assert all(flag in findings for flag in ("--max-epsilon none", "--profile open"))
        federation.invoke(*command.split(), "--home", federation.home(index))
    federation.finish(run)
    for entries in read_ledgers(federation):
        assert [use["round"] for use in list_uses(entries, "training")] == [1, 2, 3, 4, 5, 6]


@each_recording("masks", retired=False)
def test_private_run_waits_for_an_approval_that_it_did_not_need_before(federation, monkeypatch):
    set_clock_after_kill(federation, monkeypatch)
    home = federation.home(0)
    (home / "policy.toml").write_text((home / "policy.toml").read_text().replace("approve_studies = true\n", ""))
    shutil.rmtree(home / "studies")  # with the recorded approvals
    ledgers, run = read_ledgers(federation), resume(federation)
    wait_for_reason(federation, run, "approval")
    assert read_ledgers(federation)[0] == ledgers[0]
    federation.approve(0)
    shown = federation.finish(run)
    assert all(len(one.participations) == len(SITES) for one in shown.rounds)
    for entries in read_ledgers(federation):
        assert [use["round"] for use in list_uses(entries, "training") if use["run"] == run] == [1, 2, 3]


@each_recording("committee-sqlite", "scaffold-sqlite", retired=False)
def test_interrupted_run_finishes_from_a_backup(unpack, recording, monkeypatch):
    federation = unpack(recording, from_backup=True)
    set_clock_after_kill(federation, monkeypatch)
    check_finishes(federation, recording.folder.partition("-")[0])


@each_recording("committee-sqlite", "scaffold-sqlite", retired=False)
def test_interrupted_run_finishes_years_later(federation, recording):
    """Every stored deadline has passed, and the sites have replaced their exchange keys."""
    check_finishes(federation, recording.folder.partition("-")[0])


@each_recording("modes", retired=False)
def test_private_study_finishes_within_its_reservation(federation, monkeypatch):
    set_clock_after_kill(federation, monkeypatch)
    shown = finish_study(federation)
    with open_database(federation, read_only=True) as store:
        attempts = store.query("SELECT DISTINCT attempt FROM rounds WHERE run = ?", shown.id)
    assert len(attempts) == 1, "round 2 continues with the stored uploads"
    for guarantee in federation.json("run", "show", shown.id)["privacy_by_site"].values():
        assert guarantee["training_epsilon"] == pytest.approx(3.0, rel=0.02)


@each_recording("scaffold-sqlite", "scaffold-postgres", retired=False)
def test_runs_can_be_amended_and_extended(federation, monkeypatch):
    set_clock_after_kill(federation, monkeypatch)
    (earlier,) = read_reported(federation)["runs"]
    opt_out(federation)
    run = resume(federation, range(4))
    federation.json("run", "amend", run, "--remove-site", "site-4")
    shown = federation.finish(run)
    assert {one.site: one.status for one in shown.sites}["site-4"] == "removed"
    assert {part.site for part in shown.rounds[-1].participations} == set(NAMES[:4])
    federation.start(4)
    federation.json("run", "extend", earlier, "--rounds", 2)
    federation.finish(earlier)
    np.testing.assert_allclose(federation.last_model(earlier), reference_model(SITES, rounds=4, seed=2), atol=1e-5)
    federation.json("server", "audit", federation.folder / "server")


@each_recording("committee-sqlite", states_opt_outs=False)
def test_unbounded_ledger_refuses_a_private_run_until_the_budget_is_lifted(federation, recording):
    reported = read_reported(federation)
    _, tabular = reported["runs"]
    federation.start_server()
    for index in SITES:
        federation.start(index)
    assert federation.predict(tabular) == pytest.approx(reported["predictions"])
    if recording.release is V0_2:
        federation.json("server", "sites", "revoke", "site-5", "--yes")  # or submission would wait for it
    federation.wait_for_sites(len(SITES))
    ledgers = read_ledgers(federation)
    with pytest.raises(FoedusError, match="a past release had no noise") as refusal:
        federation.submit_tabular(epsilon=2.0)  # the recorded plan would reuse its statistics
    assert all(fix in f"{refusal.value} {refusal.value.hint}" for fix in ("--max-epsilon none", "ledger new-dataset"))
    assert read_ledgers(federation) == ledgers

    opt_out(federation)
    federation.finish(federation.submit_tabular())
    (after,) = federation.json("ledger", "show", "--home", federation.home(0))
    assert (after["dataset"], len(after["runs"]), after["price"]["epsilon"]) == ("site", 2, None)
