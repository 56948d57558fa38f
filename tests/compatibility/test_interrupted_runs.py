"""The current code opens the state that a release left in mid-round, and finishes its runs.

See ``write_interrupted_runs.py`` for the recording.
"""

import re
import shutil
import subprocess
from contextlib import ExitStack, closing

import numpy as np
import pytest
from foedus.server.config import ServerHome
from foedus.server.storage.database import open_store
from hosted_homes import extract_released_homes
from release import V0_2, V0_3, V0_4, V0_5, V0_6
from release_federation import INTERRUPTED, Federation, invoke, reference_committee, reference_model, reference_scaffold
from release_state import assert_includes, assert_migration_keeps_rows, read_reported, set_clock_after_kill

pytestmark = pytest.mark.parametrize("release", [V0_2, V0_3, V0_4, V0_5, V0_6], ids=lambda release: release.name)

SITES = range(5)
NAMES = [f"site-{index}" for index in SITES]
REFERENCES = {"committee": reference_committee, "scaffold": reference_scaffold}
each_state = pytest.mark.parametrize("source", ["sqlite", "backup", "postgres"])
each_run = pytest.mark.parametrize("name", INTERRUPTED)


@pytest.fixture
def unpack(tmp_path, request, release):
    """Return a function that sets up a recorded federation from its server's home, its backup or its dump."""

    def unpack(name, source):
        folder = extract_released_homes(tmp_path, release, f"{name}-{'postgres' if source == 'postgres' else 'sqlite'}")
        home = ServerHome(folder / "server")
        if source == "backup":
            addresses = {path: path.read_text() for path in (home.config, home.operator / "address")}
            shutil.rmtree(home.folder)
            invoke("server", "restore", folder / "backup.tar", home.folder)
            for path, text in addresses.items():
                path.write_text(text)
        elif source == "postgres":
            psql, url = request.getfixturevalue("postgres").binaries / "psql", request.getfixturevalue("database_url")
            load = [
                psql,
                "--no-psqlrc",
                "--single-transaction",
                "--set=ON_ERROR_STOP=1",
                "-f",
                folder / "dump.sql",
                url,
            ]
            subprocess.run(load, check=True, stdout=subprocess.DEVNULL)
            home.config.write_text(re.sub(r"(?m)^database = .*", f'database = "{url}"', home.config.read_text()))
        return Federation(folder)

    return unpack


def resume(stack, federation, sites=SITES):
    """Start the server and the sites, and return the interrupted run."""
    stack.push(federation)  # stops the processes; entering it would create a new server home
    federation.start_server()
    (run,) = (run["id"] for run in federation.json("run", "ls") if run["state"] == "running")
    for index in sites:
        federation.start(index)
    return run


@each_run
@each_state
def test_migration_keeps_every_row_and_finds_the_sites(unpack, release, name, source):
    home = ServerHome(unpack(name, source).folder / "server")
    assert_migration_keeps_rows(home, release)
    with closing(open_store(home, home.read_config())) as new:
        sites = new.query("SELECT run, site, status, first_round, offline FROM run_sites")
        runs = [row[0] for row in new.query("SELECT id FROM runs")]
    assert set(map(tuple, sites)) == {(run, site, "member", 1, 0) for run in runs for site in NAMES}


def test_ledgers_keep_the_charges_of_a_tabular_run(unpack):
    federation = unpack("committee", "sqlite")
    for index, released in zip(SITES, read_reported(federation)["ledgers"], strict=True):
        federation.json("ledger", "verify", "--home", federation.home(index))
        assert_includes(federation.json("ledger", "show", "--home", federation.home(index)), released)


@each_run
@each_state
@pytest.mark.slow
def test_interrupted_run_finishes(unpack, monkeypatch, name, source):
    federation, seed = unpack(name, source), INTERRUPTED[name]["seed"]
    set_clock_after_kill(federation, monkeypatch)
    ledgers = [federation.json("ledger", "export", "--home", federation.home(index)) for index in SITES]
    with ExitStack() as stack:
        shown = federation.finish(run := resume(stack, federation))
        np.testing.assert_allclose(federation.last_model(run), REFERENCES[name](rounds=4, seed=seed), atol=1e-4)
        for earlier, released in read_reported(federation)["runs"].items():
            assert_includes(federation.json("run", "show", earlier), released)
        federation.json("server", "audit", federation.folder / "server")

    assert dict(shown.site_statuses) == dict.fromkeys(NAMES, "member")
    losses = [REFERENCES[name](rounds=number, seed=seed)[0] for number in range(1, 5)]
    assert np.argmin(losses) == {"scaffold": 0, "committee": 3}[name], "one best model precedes the upgrade"
    assert shown.best_sha256 == shown.rounds[np.argmin(losses)].model_sha256
    for index, before in zip(SITES, ledgers, strict=True):
        assert (federation.home(index) / "trained-rounds").read_text().split() == list("121234"), "no round twice"
        assert federation.json("ledger", "export", "--home", federation.home(index))[: len(before)] == before
        federation.json("ledger", "verify", "--home", federation.home(index))


@each_run
@pytest.mark.slow
def test_interrupted_run_finishes_years_later(unpack, name):
    """Every stored deadline has passed, and the sites have replaced their exchange keys."""
    federation = unpack(name, "sqlite")
    with ExitStack() as stack:
        federation.finish(run := resume(stack, federation))
        expected_D = REFERENCES[name](rounds=4, seed=INTERRUPTED[name]["seed"])
        np.testing.assert_allclose(federation.last_model(run), expected_D, atol=1e-4)
    for index in SITES:
        assert (federation.home(index) / "trained-rounds").read_text().split() == list("121234"), "no round twice"


@pytest.mark.slow
@pytest.mark.parametrize("source", ["sqlite", "postgres"])
def test_released_runs_can_be_amended_and_extended(unpack, monkeypatch, source):
    federation = unpack("scaffold", source)
    set_clock_after_kill(federation, monkeypatch)
    (earlier,) = read_reported(federation)["runs"]
    with ExitStack() as stack:
        run = resume(stack, federation, range(4))
        federation.json("run", "amend", run, "--remove-site", "site-4")
        shown = federation.finish(run)
        assert shown.site_statuses["site-4"] == "removed"
        assert {part.site for part in shown.rounds[-1].participations} == set(NAMES[:4])
        federation.start(4)
        federation.json("run", "extend", earlier, "--rounds", 2)
        federation.finish(earlier)
        np.testing.assert_allclose(federation.last_model(earlier), reference_model(SITES, rounds=4, seed=2), atol=1e-5)
        federation.json("server", "audit", federation.folder / "server")


@pytest.mark.slow
def test_tabular_model_predicts_and_a_new_run_adds_to_the_budget(unpack, release, monkeypatch):
    federation = unpack("committee", "sqlite")
    set_clock_after_kill(federation, monkeypatch)
    home = federation.home(0)
    _, tabular = read_reported(federation)["runs"]
    with ExitStack() as stack:
        federation.finish(resume(stack, federation))
        assert federation.predict(tabular) == pytest.approx(read_reported(federation)["predictions"])
        if release is V0_2:
            federation.json("server", "sites", "revoke", "site-5", "--yes")  # or submission would wait for it
        federation.finish(federation.submit_tabular())
    before, after = read_reported(federation)["ledgers"][0][0], federation.json("ledger", "show", "--home", home)[0]
    assert (after["dataset"], len(after["runs"])) == ("tables", 2)
    assert before["price"]["epsilon"] < after["price"]["epsilon"] <= 2 * before["price"]["epsilon"]
