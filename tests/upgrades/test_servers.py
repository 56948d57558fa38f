"""Each recorded server opens whole. It ends the runs that it cannot continue, and keeps their results."""

import sqlite3
from contextlib import closing

import numpy as np
import pytest
from foedus.core.protections import RETIRED_MODES
from foedus.errors import RunStateError
from foedus.server.storage.database.postgres import VERSION_TABLE
from foedus.server.storage.database.schema import VERSION
from release_state import assert_includes, each_recording, open_database, read_reported
from safetensors.numpy import load_file

RESULTS = ("privacy_reports", "signatures", "tabular_plans", "query_results", "rosters", "ledger_states")


def read_tables(store):
    tables = set(store.list_tables()) - {VERSION_TABLE}
    rows = {table: store.query(f"SELECT * FROM {table}") for table in tables}  # noqa: S608
    return {table: [dict(zip(row.keys(), row, strict=True)) for row in rows[table]] for table in tables}


def assert_keeps_rows(after, before):
    """Compare two versions of a table in the columns of the earlier one."""
    columns = list(before[0]) if before else []
    kept, stored = (sorted(([row[name] for name in columns] for row in rows), key=repr) for rows in (after, before))
    assert not before or kept == stored


def check_models(federation, run, rounds):
    """Fetch a run's last and best model. Those of a homomorphic run are stored encrypted."""
    path = federation.folder / "fetched.safetensors"
    is_encrypted = run["plan"]["protection"] == "homomorphic"
    assert run["last_sha256"] == (rounds[-1]["model_sha256"] if rounds else run["initial_sha256"])
    for which in ("last", "best") if run["best_sha256"] else ("last",):
        operator = federation.researcher if is_encrypted else federation.operator
        federation.json("run", "fetch", run["id"], which, path, "--operator", operator)
        if not is_encrypted:  # the fetched file may also have the run's class names
            stored = federation.folder / "server/state/blobs" / run[f"{which}_sha256"]
            np.testing.assert_equal(load_file(path), load_file(stored))
        path.unlink()


def check_refusals(federation, run, reason):
    commands = [("extend", "--rounds", 1), ("resume",), ("amend", "--remove-site", "site-0")]
    for verb, *options in commands:
        with pytest.raises(RunStateError, match=reason) as refusal:
            federation.json("run", verb, run, *options)
        assert f"foedus run fetch {run}" in f"{refusal.value} {refusal.value.hint}"


def check_server(federation, recording):
    with open_database(federation, read_only=True) as store:
        before = read_tables(store)
    assert [row["state"] for row in before["runs"]].count("finished") == len(before["runs"]) - 1
    reason = f'protection = "{recording.folder}"' if recording.folder in RETIRED_MODES else "no longer supports"
    finished = [row for row in before["rounds"] if row["model_sha256"]]

    federation.start_server()
    assert {run["id"] for run in federation.json("run", "ls")} == {row["id"] for row in before["runs"]}
    for row in before["runs"]:
        run = federation.json("run", "show", row["id"])
        if row["state"] == "finished":
            assert (run["state"], run["reason"]) == ("finished", row["reason"])
        elif recording.is_retired:
            assert run["state"] == "stopped"
            assert reason in run["reason"]
        else:
            assert run["state"] == row["state"]
        rounds = sorted((one for one in finished if one["run"] == run["id"]), key=lambda one: one["number"])
        shown = [one.model_sha256 for one in federation.show(run["id"]).rounds if one.model_sha256]
        assert shown == [one["model_sha256"] for one in rounds]
        if not run["plan"].get("trial"):  # its model cannot be fetched
            check_models(federation, run, rounds)
        for report in (one for one in before.get("privacy_reports", ()) if one["run"] == run["id"]):
            if report["training_epsilon"] < float("inf"):
                assert run["privacy_by_site"][report["site"]]["training_epsilon"] == report["training_epsilon"]
        if recording.is_retired:
            check_refusals(federation, run["id"], reason)

    reported = read_reported(federation)
    for run, released in reported.get("runs", {}).items():
        assert_includes(federation.json("run", "show", run), released)
    if recording.folder in RETIRED_MODES:  # the other notices followed from the plan, by the code of its mode
        stored, output = {row["code"] for row in before["notices"]}, reported["output"]
        output["notices"] = [notice for notice in output["notices"] if notice["code"] in stored]
    if reported.get("command"):
        assert_includes(federation.json(*reported["command"]), reported["output"])
    federation.json("server", "audit", federation.folder / "server")
    assert federation.terminate("server") == 0

    with open_database(federation, read_only=True) as store:
        after = read_tables(store)
    assert {row["id"]: row["plan_json"] for row in after["runs"]} == {
        row["id"]: row["plan_json"] for row in before["runs"]
    }
    assert_keeps_rows([row for row in after["rounds"] if row["model_sha256"]], finished)
    for table in before.keys() & RESULTS:
        assert_keeps_rows(after[table], before[table])


@each_recording()
def test_migration_keeps_every_row(federation, recording):
    with open_database(federation, read_only=True) as store:
        assert store.backend.read_version() == recording.release.schema
        before = read_tables(store)
    assert all(before[table] for table in ("runs", "rounds", "participations", "events", "members", "rosters"))
    with open_database(federation) as store:
        assert store.backend.read_version() == VERSION
        after = read_tables(store)
    for table, rows in before.items():
        assert_keeps_rows(after[table], rows)
    if recording.archive == "homes" and recording.folder:
        members = {(row["run"], row["site"]) for row in after["run_sites"] if row["status"] == "member"}
        assert members == {(row["id"], f"site-{index}") for row in after["runs"] for index in range(5)}


@each_recording()
@pytest.mark.sample("0.1.0-homes", "0.6.0-automatic", "0.7.0-automatic", "0.7.0-sketch")
def test_server_opens_whole(federation, recording):
    check_server(federation, recording)


@each_recording("committee-sqlite", "scaffold-sqlite")
@pytest.mark.sample("0.2.0-committee-sqlite")
def test_backup_opens_whole(unpack, recording):
    check_server(unpack(recording, from_backup=True), recording)


@each_recording("", "sketch")
def test_home_is_backed_up_and_restored_unmigrated(federation):
    def read_state(home):
        with closing(sqlite3.connect(home / "state/foedus.db")) as db:
            rows = [line for line in db.iterdump() if "server_restored" not in line]
            rows.append(db.execute("PRAGMA user_version").fetchone())
        files = (path for path in home.glob("state/*/**/*") if path.is_file() and path.suffix != ".part")
        return rows, {path.relative_to(home): path.read_bytes() for path in files}

    old, new, backup = (federation.folder / name for name in ("server", "new", "new.tar"))
    federation.json("server", "backup", backup, old)
    assert len(federation.json("server", "restore", backup, new)["runs"]) == 1
    assert read_state(new) == read_state(old)
