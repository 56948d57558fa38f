"""Runs with real server and site processes continue after a migration, a restore and a rollback of the database."""

import shutil
from contextlib import ExitStack

import numpy as np
import pytest
from foedus.server.config import ServerHome
from foedus.server.storage.objects.client import ObjectClient
from hosted_homes import extract_released_homes, read_state, server
from release import LATEST
from release_federation import Federation, reference_model
from release_state import finish_study, set_clock_after_kill
from release_studies import StudyFederation
from services import Postgres, SeaweedFS

pytestmark = pytest.mark.slow


def test_a_masked_round_of_the_release_continues_after_migration(
    tmp_path, postgres, database_url, storage_url, monkeypatch
):
    folder = extract_released_homes(tmp_path, LATEST, "masks", "modes")
    federation, home = StudyFederation(folder), ServerHome(folder / "server")
    set_clock_after_kill(federation, monkeypatch)
    server("migrate", home.folder, "--database", database_url, "--storage", storage_url)
    shutil.rmtree(home.database.parent)
    assert any(name.startswith("inbox/") for name in read_state(home)[1])
    with ExitStack() as stack:
        stack.push(federation)  # stops the processes; entering it would create a new server home
        shown = finish_study(federation)
        server("audit", home.folder)
    sql = f"SELECT DISTINCT attempt FROM rounds WHERE run = '{shown.id}'"  # noqa: S608
    attempts = postgres.execute(sql, database_url.rpartition("/")[2])
    assert len(attempts) == 1, "round 2 continues its secure aggregation session instead of a retry"
    assert not home.database.exists()
    assert not any(secret in federation.log("server") for secret in (Postgres.PASSWORD, SeaweedFS.SECRET))


@pytest.fixture
def federation(tmp_path, database_url, storage_url):
    with Federation(tmp_path, database=database_url, storage=storage_url) as federation:
        federation.start_server()
        for index in range(2):
            federation.enrol(index)
            federation.start(index)
        yield federation


def test_a_backup_of_a_busy_server_continues_locally_and_in_new_services(federation, tmp_path, postgres, seaweedfs):
    home = ServerHome(tmp_path / "server")
    run = federation.submit_plan(sites=2, rounds=10_000, seed=1)
    federation.wait(run, lambda shown: len(shown.rounds) > 2)
    server("backup", tmp_path / "b.tar", home.folder)
    assert federation.show(run).state == "running"
    federation.kill("server")
    old = ServerHome(home.folder.rename(tmp_path / "old"))
    before = read_state(old)

    assert server("restore", tmp_path / "b.tar", home.folder)["runs"] == [run]
    for options in ((), ("--database", postgres.create_database(), "--storage", seaweedfs.create_prefix())):
        if options:
            server("migrate", home.folder, *options)
        federation.start_server()
        reached = len(federation.show(run).rounds)
        federation.wait(run, lambda shown, reached=reached: len(shown.rounds) > reached + 2)
        federation.kill("server")
    federation.start_server()
    federation.invoke("run", "stop", run, "--yes")
    rounds = sum(bool(round.model_sha256) for round in federation.show(run).rounds)
    np.testing.assert_allclose(federation.last_model(run), reference_model(range(2), rounds=rounds, seed=1), atol=1e-5)
    assert read_state(old) == before


def test_a_database_and_a_bucket_that_were_rolled_back_repeat_the_lost_rounds(
    federation, postgres, database_url, storage_url
):
    name, client = database_url.rpartition("/")[2], ObjectClient.from_url(storage_url)
    run = federation.finish(federation.submit_plan(sites=2, rounds=2, seed=1)).id
    federation.terminate("site-1")
    federation.invoke("run", "extend", run, "--rounds", 2)
    federation.terminate("server")
    postgres.execute(f"CREATE DATABASE earlier_{name} TEMPLATE {name} OWNER {Postgres.USER}")
    objects = {key: client.get_bytes(key) for key in client.list()}
    federation.start_server()
    federation.start(1)
    federation.finish(run)
    federation.terminate("server")

    for key, content in objects.items():
        client.put_bytes(key, content)
    home = ServerHome(federation.folder / "server")
    home.config.write_text(home.config.read_text().replace(database_url, database_url.replace(name, f"earlier_{name}")))
    shutil.rmtree(home.database.parent)
    federation.start_server()
    assert "server_restored" in [notice.code for notice in federation.finish(run).notices]
    np.testing.assert_allclose(federation.last_model(run), reference_model(range(2), rounds=4, seed=1), atol=1e-5)
