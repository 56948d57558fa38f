"""Backup and restore work with a home of the release, and with its sites, which keep no watermarks."""

import json
import shutil
import sqlite3
import tarfile
from contextlib import closing

import numpy as np
import pytest
from foedus.errors import RunStateError
from release import CURRENT, V0_1
from release_federation import GOSSIP, MASKS, Federation, invoke, reference_model


def test_a_released_home_is_restored_whole_and_unmigrated(tmp_path):
    with tarfile.open(V0_1.recorded / "homes.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # added in Python 3.11.4
        archive.extractall(tmp_path)  # noqa: S202
    old, new = tmp_path / "server", tmp_path / "new"

    def read_state(home):
        with closing(sqlite3.connect(home / "state/foedus.db")) as db:
            rows = [line for line in db.iterdump() if "server_restored" not in line]
            rows.append(db.execute("PRAGMA user_version").fetchone())
        files = (path for path in home.glob("state/*/**/*") if path.is_file() and path.suffix != ".part")
        return rows, {path.relative_to(home): path.read_bytes() for path in files}

    invoke("server", "backup", tmp_path / "b.tar", old)
    restored = json.loads(invoke("server", "restore", tmp_path / "b.tar", new, "--json"))["data"]
    assert len(restored["runs"]) == 1
    assert read_state(new) == read_state(old)


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    release = V0_1.export()
    with Federation(tmp_path_factory.mktemp("restored")) as federation:
        federation.start_server()
        for index, version in enumerate([release] * 4 + [CURRENT]):
            federation.enrol(index, version)
            federation.start(index, version)
        federation.sign_roster()
        yield federation


def run_twice(federation, settings, seed, *, without_current=False):
    """Back up a run before its first round, finish it, and restore the backup."""
    home, file = federation.folder / "server", federation.folder / f"{seed}.tar"
    federation.terminate("site-4")
    run = federation.submit_plan(settings, sites=5, rounds=2, seed=seed)
    federation.invoke("server", "backup", file, home)
    federation.start(4)
    federation.finish(run)
    federation.kill("server")
    if without_current:  # its watermark would tell the server how far the run had got
        federation.terminate("site-4")
    shutil.rmtree(home)
    federation.invoke("server", "restore", file, home)
    federation.start_server()
    return run, federation.wait(run)


@pytest.mark.slow
def test_a_plain_run_skips_the_rounds_that_released_sites_refuse(federation):
    run, shown = run_twice(federation, "", 1)
    assert shown.state == "finished", shown.reason
    assert [round.state for round in shown.rounds] == ["lost", "lost", "evaluated", "evaluated"]
    np.testing.assert_allclose(federation.last_model(run), reference_model(range(5), rounds=2, seed=1), atol=1e-4)


@pytest.mark.slow
def test_released_sites_refuse_a_second_masked_sum_of_a_model(federation):
    _, shown = run_twice(federation, MASKS, 2)
    assert shown.state == "failed"
    assert "model-reused" in shown.reason


@pytest.mark.slow
def test_a_gossip_run_with_released_sites_cannot_repeat_a_lost_extension(federation):
    home, file = federation.folder / "server", federation.folder / "finished.tar"
    run = federation.finish(federation.submit_plan(GOSSIP, sites=5, rounds=1, seed=4)).id
    federation.invoke("server", "backup", file, home)
    federation.kill("server")
    shutil.rmtree(home)
    federation.invoke("server", "restore", file, home)
    federation.start_server()
    federation.finish(federation.submit_plan("", sites=5, rounds=1, seed=5))  # all sites have reconnected
    with pytest.raises(RunStateError, match="cannot say what round it had reached"):
        federation.invoke("run", "extend", run, "--rounds", 1)
    assert federation.wait(run).state == "finished"


@pytest.mark.slow
def test_a_gossip_run_with_released_sites_stops(federation):
    run, shown = run_twice(federation, GOSSIP, 3, without_current=True)
    assert shown.state == "stopped"
    assert f"foedus site model {run}" in shown.reason
    expected_D = reference_model(range(5), rounds=2, seed=3, weighted=False)
    np.testing.assert_allclose(federation.own_model("site-0", run).trainable_D, expected_D, atol=1e-5)
