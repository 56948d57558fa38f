"""A committee run continues after the server is restored from a backup, although members have locked later rounds."""

import numpy as np
import pytest
from committee_federation import make_plan
from restored_server import RestoreTrial

pytestmark = pytest.mark.slow

VALUES = (0.5, -1.0, 2.0, 0.25, 0.75)  # their trimmed mean is 0.5


@pytest.fixture
async def trial(tmp_path, monkeypatch):
    async with RestoreTrial(tmp_path, monkeypatch) as trial:
        await trial.enrol(VALUES)
        await trial.connect()
        yield trial


@pytest.mark.parametrize("backup_after", ["recording the ranges of round 2", "closing round 2"])
async def test_lost_rounds_are_skipped_and_replaced(trial, backup_after):
    run = await trial.run_and_restore(make_plan(rounds=3, cohort={"minimum": 5}), backup_after, "committing round 3")
    await trial.until(lambda: "l" in trial.states(run))
    np.testing.assert_array_equal(await trial.finished_model(run), 1.5)
    assert trial.states(run) == "ellee"
    assert trial.trained(trial.homes[0]) == [1, 2, 3, 4, 5]
    assert not trial.fed.runs.store.query("SELECT 1 FROM committee_stages")


async def test_backup_of_a_closed_round_has_its_uploads(trial):
    """Nothing is lost, so the committee computes on the restored uploads."""
    trial.after("closing round 1", lambda: (trial.backup(), trial.fed.hold(run, "lost")))
    run = await trial.submit(make_plan(cohort={"minimum": 5}))
    await trial.until(lambda: trial.fed.runs.find(run).state == "paused")
    await trial.server.aclose()
    await trial.restore()
    np.testing.assert_array_equal(await trial.finished_model(run), 0.5)
    assert trial.states(run) == "e"
    assert trial.trained(trial.homes[0]) == [1]
