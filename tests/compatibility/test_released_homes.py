"""The current code resumes homes that the release left in the middle of a masked round (see ``write_homes.py``)."""

import re
import sqlite3
import tarfile
from contextlib import ExitStack, closing

import numpy as np
from foedus.simulations.local import free_port
from release import RECORDED
from release_federation import Federation, reference_model

SITES = range(5)


def extract_homes(folder):
    """Extract the homes and replace their ports with free ones."""
    with tarfile.open(RECORDED / "homes.tar.xz") as archive:
        archive.extractall(folder, filter="tar")
    address = re.compile(r"127\.0\.0\.1:\d+")
    moved = {old: f"127.0.0.1:{free_port()}" for old in address.findall((folder / "server/server.toml").read_text())}
    for path in (*folder.glob("*/*.toml"), folder / "server/operator/address"):
        path.write_text(address.sub(lambda match: moved[match[0]], path.read_text()))


def test_interrupted_masked_run_finishes(tmp_path):
    extract_homes(tmp_path)
    federation = Federation(tmp_path)

    def read_ledgers():
        return [federation.json("ledger", "export", "--home", federation.home(index)) for index in SITES]

    def read_trained_rounds():
        return {(federation.home(index) / "trained-rounds").read_text() for index in SITES}

    ledgers = read_ledgers()
    assert read_trained_rounds() == {"1\n2\n"}
    with ExitStack() as stack:
        stack.push(federation)  # stops the processes; entering it would create a new server home
        federation.start_server()
        (run,) = federation.json("run", "ls")
        assert run["state"] == "running"
        for index in SITES:
            federation.start(index)
        federation.finish(run["id"])
        model_D = federation.last_model(run["id"])
        federation.json("server", "audit", tmp_path / "server")

    with closing(sqlite3.connect(tmp_path / "server/state/foedus.db")) as database:
        attempts = database.execute("SELECT attempt FROM rounds").fetchall()
    assert attempts == 3 * attempts[:1], "round 2 continues its secure aggregation session instead of a retry"
    np.testing.assert_allclose(model_D, reference_model(SITES, rounds=3, seed=1), atol=1e-4)
    assert read_trained_rounds() == {"1\n2\n3\n"}, "the updates of round 2 come from the outboxes"
    for index, before, after in zip(SITES, ledgers, read_ledgers(), strict=True):
        assert 0 < len(before) < len(after)
        assert after[: len(before)] == before
        federation.json("ledger", "verify", "--home", federation.home(index))
