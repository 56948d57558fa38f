"""The current code resumes homes that the release left in the middle of a masked round (see ``write_homes.py``)."""

import sqlite3
from contextlib import ExitStack, closing

import numpy as np
from hosted_homes import extract_released_homes
from release_federation import Federation, reference_model

SITES = range(5)


def test_interrupted_masked_run_finishes(tmp_path):
    extract_released_homes(tmp_path)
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
        assert "the model of round 3" in (tmp_path / f"{run['id']}.safetensors.md").read_text()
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
