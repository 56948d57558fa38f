"""The active server freezes in mid-round, the standby takes over with default settings, and the old server wakes."""

import sys

import numpy as np
import pytest
from server_pair import run_pair, train_undisturbed

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZE = 3_000_000  # more than the socket buffers and gRPC's windows hold


@pytest.fixture(scope="module")
def pair(tmp_path_factory, postgres, seaweedfs):
    folder = tmp_path_factory.mktemp("frozen")
    with run_pair(folder, postgres.create_database(), seaweedfs.create_prefix(), 2, SIZE) as pair:
        yield pair


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return train_undisturbed(tmp_path_factory.mktemp("sqlite"), 2, SIZE)


def test_sites_and_operators_leave_a_frozen_server(pair, undisturbed):
    active, standby = pair.find_roles()
    with pair.in_mid_round() as run:
        command = [sys.executable, "-m", "foedus", "run", "watch", run, "--operator", str(pair.fed.operator)]
        watch = pair.spawn("watch", [*command, "--json"])
        pair.until(lambda: "watch_began" in pair.fed.log("watch"), "the watch")
        pair.freeze(active)
    assert pair.fed.client.status(run).state == "running"  # one call, which waits for the takeover
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    assert watch.wait(60) == 0, pair.fed.log("watch")
    assert pair.count_logged("sites", "upload_interrupted"), "an upload was under way to the frozen server"
    assert not pair.count_logged("sites", "session_ended"), "the sites did not wait for their keepalive timeout"
    pair.wake(active)
    assert pair.find_roles() == (standby, active)


@pytest.mark.parametrize(("side", "states"), [("before ", "closed"), ("", "committed")], ids=["inside", "after"])
def test_frozen_at_the_commit_of_a_round(pair, undisturbed, side, states):
    active, _ = pair.find_roles()
    with pair.in_mid_round() as run:
        pair.order(active, f"{side}round 2: committing round", "SIGSTOP")
    pair.wait_until_frozen(active)
    assert pair.list_rounds(run)[1][0] == states
    sql = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND backend_xid IS NOT NULL"
    assert bool(pair.query(sql + " AND state = 'idle in transaction'")) == (side == "before ")
    with pair.holding(3):
        pair.until(lambda: pair.count_accepted(run, 3) == 1, "the standby collects round 3")
        pair.wake(active)  # it would now commit round 2, and delete files
    np.testing.assert_array_equal(pair.finish(run), undisturbed)


def test_busy_server_keeps_the_lease(pair, undisturbed):
    roles, terms = pair.find_roles(), [pair.count_logged(name, "lease_acquired") for name in pair.web_ports]
    with pair.in_mid_round() as run:
        pair.order(roles[0], "before round 2: committing round", 12)  # one and a half lease periods
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    assert not (pair.folder / f"{roles[0]}.order").exists()
    assert [pair.count_logged(name, "lease_acquired") for name in pair.web_ports] == terms
