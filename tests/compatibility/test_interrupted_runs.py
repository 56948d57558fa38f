"""The current code opens the state that 0.2.0 left in mid-round, and finishes its runs.

See ``write_interrupted_runs.py`` for the recording.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import numpy as np
import pytest
import release_clock
from foedus.server.config import ServerHome
from foedus.server.storage.database import open_store
from foedus.server.storage.database.migrations import MIGRATIONS
from foedus.server.storage.database.postgres import VERSION_TABLE
from foedus.simulations import local
from hosted_homes import extract_released_homes
from release import V0_2
from release_federation import INTERRUPTED, Federation, invoke, reference_committee, reference_model, reference_scaffold

SITES = range(5)
FIGURE = r"[εδ] = [\d.e-]+"
NAMES = [f"site-{index}" for index in SITES]
REFERENCES = {"committee": reference_committee, "scaffold": reference_scaffold}
each_state = pytest.mark.parametrize("source", ["sqlite", "backup", "postgres"])
each_run = pytest.mark.parametrize("name", INTERRUPTED)


@pytest.fixture
def unpack(tmp_path, request):
    """Return a function that sets up a recorded federation from its server's home, its backup or its dump."""

    def unpack(name, source):
        folder = extract_released_homes(tmp_path, V0_2, f"{name}-{'postgres' if source == 'postgres' else 'sqlite'}")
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


@pytest.fixture
def minutes_later(monkeypatch):
    """Run all processes five minutes after the recording began, as after an upgrade."""
    monkeypatch.setenv("CLOCK_OFFSET", str(time.time() - release_clock.START_OF_2020 - 300))
    monkeypatch.setattr(local, "FOEDUS", [sys.executable, release_clock.__file__])


def read_reported(federation):
    return json.loads((federation.folder / "reported.json").read_text())


def assert_includes(current, released, path="$"):
    """Check that JSON output has every value that the release printed. It may have more keys."""
    if isinstance(released, dict):
        for key, value in released.items():
            # This notice follows from the plan, and its text is rewritten when more is known about a mode.
            if (released.get("code"), key) == ("secagg_not_protected", "text"):
                continue
            if key == "privacy" and isinstance(value, str):  # a sentence for people, which must keep its figures
                assert re.findall(FIGURE, current[key]) == re.findall(FIGURE, value), path
            else:
                assert_includes(current[key], value, f"{path}.{key}")
    elif isinstance(released, list):
        assert len(current) == len(released), path
        for index, (new, old) in enumerate(zip(current, released, strict=True)):
            assert_includes(new, old, f"{path}[{index}]")
    else:
        assert current == (pytest.approx(released) if isinstance(released, float) else released), path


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
def test_migration_keeps_every_row_and_finds_the_sites(unpack, name, source):
    home = ServerHome(unpack(name, source).folder / "server")
    config = home.read_config()

    def read_rows(store, columns):
        selects = {table: f"SELECT {', '.join(names)} FROM {table}" for table, names in columns.items()}  # noqa: S608
        return {table: sorted(map(tuple, store.query(sql)), key=repr) for table, sql in selects.items()}

    with closing(open_store(home, config, read_only=True)) as old:
        assert old.backend.read_version() == 21
        firsts = {table: old.query(f"SELECT * FROM {table} LIMIT 1") for table in old.list_tables()}  # noqa: S608
        columns = {table: rows[0].keys() for table, rows in firsts.items() if rows and table != VERSION_TABLE}
        before = read_rows(old, columns)
    assert {"runs", "rounds", "participations", "events", "members", "rosters"} <= before.keys()
    with closing(open_store(home, config)) as new:
        assert new.backend.read_version() == len(MIGRATIONS)
        assert read_rows(new, columns) == before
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
def test_interrupted_run_finishes(unpack, minutes_later, name, source):
    federation, seed = unpack(name, source), INTERRUPTED[name]["seed"]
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
def test_released_runs_can_be_amended_and_extended(unpack, minutes_later, source):
    federation = unpack("scaffold", source)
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
def test_tabular_model_predicts_and_a_new_run_adds_to_the_budget(unpack, minutes_later):
    federation = unpack("committee", "sqlite")
    home = federation.home(0)
    _, tabular = read_reported(federation)["runs"]
    with ExitStack() as stack:
        federation.finish(resume(stack, federation))
        assert federation.predict(tabular) == pytest.approx(read_reported(federation)["predictions"])
        federation.json("server", "sites", "revoke", "site-5", "--yes")  # or submission would wait for it
        federation.finish(federation.submit_tabular())
    before, after = read_reported(federation)["ledgers"][0][0], federation.json("ledger", "show", "--home", home)[0]
    assert (after["dataset"], len(after["runs"])) == ("tables", 2)
    assert before["price"]["epsilon"] < after["price"]["epsilon"] <= 2 * before["price"]["epsilon"]
