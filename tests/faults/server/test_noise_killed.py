"""Central DP: after SIGKILL between adding noise and committing, the noise is identical and is charged once."""

from __future__ import annotations

import json
import sqlite3
import sys
from contextlib import closing

import numpy as np
import pytest
from foedus.plan import Cohort, Evaluation, SitePrivacy
from foedus.privacy.mechanisms.central_dp import deviation_of_mean
from foedus.privacy.mechanisms.clipped_mean import MeanNoise
from foedus.server.rounds.dp_step import derive_noise_key

pytestmark = pytest.mark.faults

SITES, SIZE = ("a", "b"), 4
MEAN = 0.125  # of updates that no clip norm shortens
PRIVACY = SitePrivacy(unit="site", clip_norm=10.0, noise_multiplier=1.0, mechanism="tree", separation=1)


class Sweep:
    """One federation for all cases: each submits a run, loses the server at a step, and starts it again."""

    def __init__(self, mortal, secure):
        self.mortal, self.trial, self.secure = mortal, mortal.trial, secure
        mortal.start_server()
        for site in SITES:
            self.trial.add(site, MEAN, start=False, size=SIZE)
        homes = [str(self.trial.folder / site) for site in SITES]
        self.trial.spawn("sites", [sys.executable, str(secure.EAGER), *homes])
        self.trial.connected(*SITES)
        self.plan = self.trial.plan(
            2, cohort=Cohort(count=2, deadline_seconds=60), privacy=PRIVACY, evaluation=Evaluation(every=0)
        )
        self.trial.finished(self.submit(0))
        self.steps = mortal.steps()

    def submit(self, kill_at):
        self.mortal.server_dies_at(kill_at)
        return self.trial.submit(self.plan)

    def secrets(self, run):
        """What the dead server's database has of the run's noise, by round."""
        with closing(sqlite3.connect(self.trial.folder / "server/state/foedus.db")) as db:
            return dict(db.execute("SELECT round, secret FROM noise_secrets WHERE run = ?", (run,)))

    def key(self, run, round):
        """The noise key of a closed round, from its stored seed, model and updates."""
        with closing(sqlite3.connect(self.trial.folder / "server/state/foedus.db")) as db:
            (base,) = db.execute("SELECT base_sha256 FROM rounds WHERE run = ? AND number = ?", (run, round)).fetchone()
            updates = db.execute("SELECT site, sha256 FROM participations WHERE run = ? AND round = ?", (run, round))
            return derive_noise_key(self.secrets(run)[round], base, dict(updates))


@pytest.fixture(scope="module")
def sweep(tmp_path_factory, module_trial, secure):
    return Sweep(secure.Mortal(module_trial(tmp_path_factory.mktemp("noise"))), secure)


@pytest.mark.sample("model-replace")
@pytest.mark.parametrize(("name", "side"), [("closing round", "after"), ("model", "replace"), ("committing", "before")])
def test_the_same_noise_comes_again(sweep, name, side):
    number = sweep.secure.numbered(sweep.steps, name, side)[-1]
    run = sweep.submit(number)
    sweep.mortal.dies("server")
    secrets = sweep.secrets(run)
    key = sweep.key(run, 2)
    assert set(secrets) == {1, 2}
    sweep.mortal.start_server()
    done = sweep.trial.finished(run)
    # Of the tree's two nodes the second has taken the place of the first.
    noise = MeanNoise(deviation_of_mean(sweep.plan, PRIVACY.clip_norm, SIZE), ((key, 1),))
    expected = noise(0, np.full(SIZE, 2 * MEAN, np.float32))
    np.testing.assert_allclose(sweep.trial.model(run), expected, atol=1e-5)
    assert [len(json.loads(round.account_json)["events"]) for round in done.rounds] == [1, 0]
    assert not sweep.secrets(run)
