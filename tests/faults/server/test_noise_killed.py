"""Central DP: after SIGKILL between adding noise and committing, the noise is identical and is charged once."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.plan import Cohort, Evaluation, SitePrivacy
from foedus.privacy.mechanisms.central_dp import deviation_of_mean
from foedus.privacy.mechanisms.clipped_mean import MeanNoise
from foedus.server.rounds.dp_step import derive_noise_key
from kill_sweep import make_model

pytestmark = pytest.mark.faults

SITES, SIZE = ("a", "b"), 4
MEAN = 0.125  # of updates that no clip norm shortens
PRIVACY = SitePrivacy(unit="site", clip_norm=10.0, noise_multiplier=1.0, mechanism="tree", separation=1)


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(dict.fromkeys(SITES, MEAN))
    return sweep


def read_secrets(trial, run):
    return dict(trial.execute("SELECT round, secret FROM noise_secrets WHERE run = ?", run))


@pytest.mark.sample("storing a blob")
@pytest.mark.parametrize("step", ["closing round", "writing the model", "storing a blob"])
def test_the_same_noise_comes_again(sweep, step):
    trial = sweep.trial
    plan = trial.plan(2, cohort=Cohort(count=2, deadline_seconds=60), privacy=PRIVACY, evaluation=Evaluation(every=0))
    sweep.kill_at(f"round 2: {step}")
    run = sweep.submit(plan, make_model(0))
    sweep.wait_for_kill()
    secrets = read_secrets(trial, run)
    assert set(secrets) == {1, 2}
    [(base,)] = trial.execute("SELECT base_sha256 FROM rounds WHERE run = ? AND number = 2", run)
    updates = trial.execute("SELECT site, sha256 FROM participations WHERE run = ? AND round = 2", run)
    key = derive_noise_key(secrets[2], base, dict(updates))
    sweep.start_server()
    done = sweep.trial.finished(run)
    # Of the tree's two nodes the second has taken the place of the first.
    noise = MeanNoise(deviation_of_mean(plan, PRIVACY.clip_norm, SIZE), ((key, 1),))
    expected = noise(0, np.full(SIZE, 2 * MEAN, np.float32))
    np.testing.assert_allclose(sweep.trial.model(run), expected, atol=1e-5)
    assert [len(round.account["events"]) for round in done.rounds] == [1, 0]
    assert not read_secrets(trial, run)
