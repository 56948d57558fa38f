"""Processes of the previous minor release and of the current code wait for each other, and finish a recorded run."""

import sqlite3
from contextlib import closing

import numpy as np
import pytest
from click.testing import CliRunner
from foedus import __version__
from foedus.cli import root
from foedus.errors import UpgradeRequired
from foedus.server.config import ServerHome
from release import PREVIOUS
from release_federation import reference_scaffold
from release_state import Recording, opt_out
from scraping import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

UPGRADE = f"must upgrade to {__version__.rpartition('.')[0]}"


def read_work(federation, index):
    return [(federation.home(index) / name).read_text() for name in ("ledger/ledger", "trained-rounds")]


def finish(federation, run):
    federation.finish(run)
    np.testing.assert_allclose(federation.last_model(run), reference_scaffold(rounds=4, seed=1), atol=1e-4)
    for index in federation.sites:
        assert (federation.home(index) / "trained-rounds").read_text().split() == list("121234")
    assert not any(site["must_upgrade"] for site in federation.json("server", "sites", "ls"))


@pytest.fixture
def recording():
    return Recording(PREVIOUS, "homes", "scaffold-sqlite")


def test_released_site_waits_for_its_upgrade(federation):
    work = read_work(federation, 0)
    federation.start_server()
    (run,) = (run["id"] for run in federation.json("run", "ls") if run["state"] == "running")
    federation.environment = PREVIOUS.export().environment
    federation.start(0)
    federation.environment = {}
    for index in federation.sites[1:]:
        federation.start(index)

    wait_for(lambda: UPGRADE in federation.log("site-0"), 280)
    wait_for(lambda: UPGRADE in federation.invoke("run", "show", run), 280)
    assert "site-0" in federation.show(run).reason
    listed = {site["name"]: site for site in federation.json("server", "sites", "ls")}
    assert f"site-0 {UPGRADE}" in listed["site-0"]["must_upgrade"]
    assert not listed["site-0"]["connected"]
    assert federation.processes["site-0"].poll() is None
    assert read_work(federation, 0) == work

    assert federation.terminate("site-0") == 0
    opt_out(federation)
    federation.start(0)
    finish(federation, run)


def test_sites_wait_for_the_upgrade_of_a_released_server(federation):
    work = [read_work(federation, index) for index in federation.sites]
    with closing(sqlite3.connect(ServerHome(federation.folder / "server").database)) as db:
        ((run,),) = db.execute("SELECT id FROM runs WHERE state = 'running'")
    federation.environment = PREVIOUS.export().environment
    federation.start_server()
    federation.environment = {}
    with pytest.raises(UpgradeRequired, match=f"the server {UPGRADE}"):
        federation.client.runs()
    for index in federation.sites:
        federation.start(index)

    for index in federation.sites:
        wait_for(lambda index=index: f"the server {UPGRADE}" in federation.log(f"site-{index}"), 280)

    def run_command(name):
        return " ".join(CliRunner().invoke(root, ["site", name, "--home", str(federation.home(0))]).output.split())

    wait_for(lambda: f"the server {UPGRADE}" in run_command("status"), 60)  # the site writes its status periodically
    assert f"the server {UPGRADE}" in run_command("doctor")
    assert all(process.poll() is None for process in federation.processes.values())
    assert [read_work(federation, index) for index in federation.sites] == work

    assert federation.terminate("server") == 0
    opt_out(federation)
    federation.start_server()
    finish(federation, run)
