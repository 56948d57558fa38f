"""Compare the state that a release recorded with what the current code reads from it."""

import json
import re
import sys
import time
from contextlib import closing

import pytest
import release_clock
from foedus.server.storage.database import open_store
from foedus.server.storage.database.migrations import MIGRATIONS
from foedus.server.storage.database.postgres import VERSION_TABLE
from foedus.simulations import local
from release import CURRENT

FIGURE = r"[εδ] = [\d.e-]+"
DECIMAL = r"\d+\.\d+"
REWORDED_NOTICES = ("algorithm", "dp_sgd_tuning", "secagg_not_protected")  # not stored: they follow from the plan


def set_clock_after_kill(federation, monkeypatch):
    """Start the processes' clocks three minutes after the recording ended, as after an upgrade."""
    last = federation.json("ledger", "export", "--home", federation.home(0))[-1]
    monkeypatch.setenv("CLOCK_OFFSET", str(time.time() - last["unix_seconds"] - 180))
    monkeypatch.setattr(local, "FOEDUS", [sys.executable, release_clock.__file__])


def read_reported(federation):
    return json.loads((federation.folder / "reported.json").read_text())


def assert_includes(current, released, path="$"):
    """Check that JSON output has every value that the release printed. It may have more keys."""
    if isinstance(released, dict):
        for key, value in released.items():
            if key == "text" and released.get("code") in REWORDED_NOTICES:
                continue
            if key == "privacy" and isinstance(value, str):  # a sentence for people, which must keep its figures
                figures = re.findall(FIGURE, value)
                assert re.findall(FIGURE, current[key])[: len(figures)] == figures, path
            elif key == "result" and path.endswith(".verdict"):  # likewise
                assert re.findall(DECIMAL, current[key]) == re.findall(DECIMAL, value), path
            elif key == "contents" and ".messages[" in path:  # sentences too, of which only the labels are stable
                labels = [line.partition(":")[0] for line in value]
                assert [line.partition(":")[0] for line in current[key]] == labels, path
            else:
                assert_includes(current[key], value, f"{path}.{key}")
    elif isinstance(released, list):
        assert len(current) == len(released), path
        for index, (new, old) in enumerate(zip(current, released, strict=True)):
            assert_includes(new, old, f"{path}[{index}]")
    else:
        assert current == (pytest.approx(released) if isinstance(released, float) else released), path


def assert_migration_keeps_rows(home, release):
    config = home.read_config()

    def read_rows(store, columns):
        selects = {table: f"SELECT {', '.join(names)} FROM {table}" for table, names in columns.items()}  # noqa: S608
        return {table: sorted(map(tuple, store.query(sql)), key=repr) for table, sql in selects.items()}

    with closing(open_store(home, config, read_only=True)) as old:
        assert old.backend.read_version() == release.schema
        firsts = {table: old.query(f"SELECT * FROM {table} LIMIT 1") for table in old.list_tables()}  # noqa: S608
        columns = {table: rows[0].keys() for table, rows in firsts.items() if rows and table != VERSION_TABLE}
        before = read_rows(old, columns)
    assert {"runs", "rounds", "participations", "events", "members", "rosters"} <= before.keys()
    with closing(open_store(home, config)) as new:
        assert new.backend.read_version() == len(MIGRATIONS)
        assert read_rows(new, columns) == before


def list_uses(entries, purpose):
    uses = [entry["use"] for entry in entries if entry["entry"] == "Charge"]
    return [use for use in uses if use["purpose"] == purpose]


def finish_study(federation, server=CURRENT, first_site=CURRENT, rounds=3, killed_in=None):
    """Finish the interrupted run, and check that it needed no new approval and charged each round once.

    By default, the run was killed in the round before its last.
    """
    reported = read_reported(federation)
    run = reported["run"]
    federation.environment = server.environment
    federation.start_server()
    assert federation.show(run).state == "running"
    federation.start(0, first_site)
    for index in federation.sites[1:]:
        federation.start(index)
    shown = federation.finish(run)

    def list_charged_rounds(site):
        return [use["round"] for use in list_uses(site["ledger export"], "training") if use["run"] == run]

    def find_study(site):
        return next(study for study in site["site studies"] if study["id"] == run)

    for index, before in zip(federation.sites, reported["sites"], strict=True):
        after = federation.describe_site(index)
        assert list_charged_rounds(before) == list(range(1, (killed_in or rounds - 1) + 1))
        assert list_charged_rounds(after) == list(range(1, rounds + 1))
        assert_includes(after["ledger export"][: len(before["ledger export"])], before["ledger export"])
        study = find_study(after)
        assert (study["is_verified"], study["deviation"]) == (True, "")
        assert_includes(study["decisions"], find_study(before)["decisions"])
    return shown
