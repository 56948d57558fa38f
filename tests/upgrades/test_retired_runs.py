"""When the server ends a run that cannot continue, a site releases its reservation and forgets nothing else."""

import json
import sqlite3
from contextlib import closing

import pytest
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.protos.messages import Phase, Work
from release_state import assert_includes, each_recording, list_uses, read_reported
from scraping import wait_for

each_retired_mode = each_recording("modes", retired=True)


def read_spent(home):
    """Return the rows of ``sums/`` that say what has left the site."""
    with closing(sqlite3.connect(home / "sums/sums.sqlite")) as store:
        tables = {name for (name,) in store.execute("SELECT name FROM sqlite_master")}
        kept = tables & {"trainings", "contributions", "recipients", "spent", "answered", "steps", "analysed"}
        spent = {table: set(store.execute(f"SELECT * FROM {table}")) for table in kept}  # noqa: S608
        return spent | {"rounds": set(store.execute("SELECT run, round FROM sums"))}


def list_reserved(home):
    path = home / "ledger/reservations.json"
    return [one["run"] for one in json.loads(path.read_text())] if path.exists() else []


def check_exposure(home, run):
    """The site sent its update in round 2, which any four of the five sites could still unmask."""
    with closing(sqlite3.connect(home / "sums/sums.sqlite")) as database:
        ((model,),) = database.execute("SELECT model_sha256 FROM trainings WHERE run = ? AND round = 2", [run])
    with closing(SecAggStore.open(home / "sums")) as store:
        assert [(use.run, use.round) for use in store.trainings(model, Work("new", 1, Phase.TRAIN))] == [(run, 2)]
        assert store.is_over(run, 1) or store.find(run, 1).exposures
        if not store.is_over(run, 2):
            (exposure,) = store.find(run, 2).exposures
            assert (len(exposure.members), exposure.threshold) == (5, 4)


@each_retired_mode
def test_sums_of_a_retired_mode_keep_their_exposures(federation):
    run = read_reported(federation)["run"]
    for index in federation.sites:
        check_exposure(federation.home(index), run)
        with closing(SecAggStore.open(federation.home(index) / "sums")) as store:
            assert not store.is_over(run, 2)


@each_recording(retired=True)
@pytest.mark.sample("0.6.0-scaffold-sqlite", "0.7.0-shares")
def test_site_keeps_its_charges_and_releases_its_reservation(federation, recording):
    home = federation.home(0)
    appended = [path for path in (home / "ledger/ledger", home / "studies/record") if path.exists()]
    stored, spent = {path: path.read_bytes() for path in appended}, read_spent(home)
    balance = federation.json("ledger", "show", "--home", home)
    federation.start_server()
    (run,) = (run["id"] for run in federation.json("run", "ls") if run["state"] == "stopped")
    if recording.archive in ("automatic", "modes", "splits"):
        assert run in list_reserved(home)

    federation.start(0)
    wait_for(lambda: any(site.connected for site in federation.client.sites()), 280)
    wait_for(lambda: run not in list_reserved(home) and not list(home.glob(f"outbox/{run}-*")))
    assert federation.terminate(home.name) == 0

    assert (home / "ledger/ledger").read_bytes() == stored[home / "ledger/ledger"]
    assert all(path.read_bytes().startswith(content) for path, content in stored.items())
    current = federation.json("ledger", "show", "--home", home)
    assert [row["price"] for row in current] == [row["price"] for row in balance]
    for session, _ in spent.pop("spent", ()):  # the ledger takes over the answers to queries
        assert session.hex() in (home / "ledger/ledger").read_text()
    assert not {table: lost for table, rows in spent.items() if (lost := rows - read_spent(home)[table])}
    if recording.archive == "modes":
        check_exposure(home, run)


@each_recording("groups")
@pytest.mark.slow
def test_new_run_continues_from_the_last_model_and_adds_to_its_epsilon(federation):
    reported = read_reported(federation)
    federation.start_server()
    for index in federation.sites:
        federation.state_person(index)
        federation.start(index)
    federation.json("run", "fetch", reported["run"], "last", federation.folder / "initial", "--force")
    private = 'privacy = { unit = "example", target_epsilon = 3.0 }\ntraining = { steps = 2, batch_size = 30 }'
    run = federation.submit_initial(f'rounds = 1\nprotection = "auto"\nevaluation.every = 0\n{private}')
    federation.approve_everywhere()
    federation.finish(run)

    shown = federation.json("run", "show", run)
    assert shown["earlier_runs"] == [reported["run"]]
    for index, before in zip(federation.sites, reported["sites"], strict=True):
        after, name = federation.describe_site(index), federation.home(index).name
        assert_includes(after["ledger export"][: len(before["ledger export"])], before["ledger export"])
        assert [use["run"] for use in list_uses(after["ledger export"], "training")][4:] == [run]
        assert after["ledger show"][0]["price"]["epsilon"] > before["ledger show"][0]["price"]["epsilon"]
        combined, alone = (shown[key][name] for key in ("combined_privacy_by_site", "privacy_by_site"))
        assert combined["training_epsilon"] > alone["training_epsilon"]
