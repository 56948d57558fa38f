"""Takeovers under differential privacy and secure aggregation. The old server's disk is deleted each time."""

import json

import failover_task
import numpy as np
import pytest
from foedus.privacy.mechanisms.central_dp import deviation_of_mean
from foedus.privacy.mechanisms.clipped_mean import MeanNoise
from foedus.server.rounds.dp_step import derive_noise_key
from server_pair import ROUNDS, average_by_definition, run_pair

pytestmark = [pytest.mark.faults, pytest.mark.slow]

NUM_SITES = 5


@pytest.fixture(scope="module")
def pair(tmp_path_factory, postgres, seaweedfs):
    folder = tmp_path_factory.mktemp("private")
    with run_pair(folder, postgres.create_database(), seaweedfs.create_prefix(), NUM_SITES) as pair:
        yield pair


def read_ledger(pair, index, run):
    lines = (pair.folder / f"s{index}" / "ledger" / "ledger").read_text().splitlines()
    return [json.loads(line.partition(" ")[2])["entry"] for line in lines if run in line]


def test_sites_draw_noise_once_for_each_charge(pair):
    """``finish`` checks that each site has trained once in each round."""
    active, _ = pair.find_roles()
    with pair.in_mid_round(privacy={"unit": "example", "noise_multiplier": 1.0}, evaluation={"every": 0}) as run:
        pair.order(active, "before round 2: recording the train response", "SIGKILL")  # of s0
    pair.replace_killed(active)
    pair.finish(run)
    for index in range(NUM_SITES):
        assert read_ledger(pair, index, run) == ["Charge", "Released"] * ROUNDS


def test_standby_adds_the_noise_that_the_old_server_had_drawn(pair):
    active, standby = pair.find_roles()
    privacy = {"unit": "site", "clip_norm": 100.0, "noise_multiplier": 0.01, "mechanism": "tree", "separation": 1}
    fields = {"rounds": 2, "privacy": privacy, "cohort": {"count": NUM_SITES}, "evaluation": {"every": 0}}
    with pair.in_mid_round(**fields) as run:
        pair.freeze(standby)
        pair.order(active, "before round 2: committing round", "SIGKILL")
    pair.fed.processes[active].wait(60)
    [(seed,)] = pair.query("SELECT secret FROM noise_secrets WHERE run = ? AND round = 2", run)
    updates = dict(pair.query("SELECT site, sha256 FROM participations WHERE run = ? AND round = 2", run))
    first, second = pair.list_rounds(run)
    assert second[0] == "closed"
    [(first_key,)] = pair.query("SELECT secret FROM noise_secrets WHERE run = ? AND round = 1", run)
    pair.thaw(standby)
    pair.replace_killed(active)
    model = pair.finish(run)

    plan = pair.make_plan(**fields)
    deviation, key = deviation_of_mean(plan, privacy["clip_norm"], pair.size), derive_noise_key(seed, first[2], updates)
    w_D = pair.read_model(run, "initial")
    for round, components in ((1, ((first_key, 1),)), (2, ((key, 1), (first_key, -1)))):
        mean_D = np.mean([failover_task.compute_update(w_D, index, round) for index in range(NUM_SITES)], axis=0)
        w_D = w_D + MeanNoise(deviation, components)(0, mean_D)
    assert deviation > 0.1
    np.testing.assert_allclose(model, w_D, atol=1e-5)
    accounts = pair.query("SELECT account FROM rounds WHERE run = ? ORDER BY number", run)
    assert [len(json.loads(account)["events"]) for (account,) in accounts] == [1, 0]  # a tree is charged once


@pytest.mark.parametrize(
    ("seed", "transaction"), [(1, None), (2, "round 2: closing round")], ids=["masking", "unmasked"]
)
def test_masks(pair, seed, transaction):
    active, _ = pair.find_roles()
    with pair.in_mid_round(seed=seed, protection="masks") as run:
        if transaction is None:
            pair.until(lambda: pair.count_accepted(run, 2) == NUM_SITES - 1, "the other sites' masked vectors")
            pair.fed.kill(active)
        else:
            pair.order(active, transaction, "SIGKILL")
    pair.replace_killed(active)
    expected = average_by_definition(pair.read_model(run, "initial"), NUM_SITES)
    np.testing.assert_allclose(pair.finish(run), expected, atol=1e-4)


def test_committee_with_the_server_as_a_member(tmp_path, database_url, storage_url):
    with run_pair(tmp_path, database_url, storage_url, 3) as pair:
        fields = {"protection": "committee", "aggregator": {"name": "trimmed-mean", "f": 1}, "rounds": 2}
        undisturbed = pair.finish(pair.submit(**fields))
        with pair.in_mid_round(**fields) as run:
            pair.order("server", "round 2: locking a committee stage", "SIGSTOP")
        pair.wait_until_frozen("server")
        assert pair.list_rounds(run)[1][0] == "collecting"
        np.testing.assert_array_equal(pair.finish(run), undisturbed)
        pair.wake("server")
