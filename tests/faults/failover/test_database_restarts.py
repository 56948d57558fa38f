"""The database restarts in the middle of a round."""

import numpy as np
import pytest
from server_pair import run_pair, train_undisturbed

pytestmark = [pytest.mark.faults, pytest.mark.slow]


@pytest.fixture(scope="module")
def pair(tmp_path_factory, postgres, seaweedfs):
    folder = tmp_path_factory.mktemp("outages")
    with run_pair(folder, postgres.create_database(), seaweedfs.create_prefix(), 2) as pair:
        yield pair


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return train_undisturbed(tmp_path_factory.mktemp("sqlite"), 2)


@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_database_restarts(pair, postgres, undisturbed, mode):
    active, _ = pair.find_roles()
    with pair.in_mid_round() as run:
        postgres.stop(mode)
        for name in pair.web_ports:
            pair.wait_for_role(name, "database_awaited")
            assert (pair.get(name, "/livez")[0], pair.get(name, "/readyz")[0]) == (200, 503)
        assert pair.count_logged(active, "lease_lost")
        postgres.start()
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    pair.find_roles()


def test_database_crashes_right_after_a_commit(pair, postgres, undisturbed):
    """The commit may not have reached the disk, so the sites must not have heard of it."""
    active, _ = pair.find_roles()
    with pair.in_mid_round() as run:
        pair.order(active, "round 2: committing round", "SIGSTOP")
    pair.wait_until_frozen(active)
    postgres.restart("immediate")
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    pair.wake(active)
