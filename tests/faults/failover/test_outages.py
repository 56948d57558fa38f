"""The database restarts, and the object store fails, in the middle of a round."""

import time

import numpy as np
import pytest
from server_pair import run_pair, train_undisturbed
from services import Postgres, SeaweedFS

pytestmark = [pytest.mark.faults, pytest.mark.slow]

OUTAGE_SECONDS = 60


@pytest.fixture(scope="module")
def services():
    with Postgres() as postgres, SeaweedFS() as seaweedfs:
        yield postgres, seaweedfs


@pytest.fixture(scope="module")
def pair(tmp_path_factory, services):
    folder, (postgres, seaweedfs) = tmp_path_factory.mktemp("outages"), services
    with run_pair(folder, postgres.create_database(), seaweedfs.create_prefix(), 2) as pair:
        yield pair


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return train_undisturbed(tmp_path_factory.mktemp("sqlite"), 2)


@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_database_restarts(pair, services, undisturbed, mode):
    active, _ = pair.find_roles()
    with pair.in_mid_round() as run:
        services[0].stop(mode)
        for name in pair.web_ports:
            pair.wait_for_role(name, "database_awaited")
            assert (pair.get(name, "/livez")[0], pair.get(name, "/readyz")[0]) == (200, 503)
        assert pair.count_logged(active, "lease_lost")
        services[0].start()
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    pair.find_roles()


def test_database_crashes_right_after_a_commit(pair, services, undisturbed):
    """The commit may not have reached the disk, so the sites must not have heard of it."""
    active, _ = pair.find_roles()
    with pair.in_mid_round() as run:
        pair.order(active, "committing round 2", "after", "SIGSTOP")
    pair.wait_until_frozen(active)
    services[0].restart("immediate")
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    pair.wake(active)


def test_object_store_fails_for_a_minute(pair, services, undisturbed):
    roles = pair.find_roles()
    with pair.in_mid_round(cohort={"minimum": 2, "deadline_seconds": OUTAGE_SECONDS / 2}) as run:
        services[1].stop()
    time.sleep(OUTAGE_SECONDS)
    assert pair.list_rounds(run)[1][0] in ("collecting", "closed")
    assert pair.fed.client.status(run).state == "running"
    services[1].start()
    np.testing.assert_array_equal(pair.finish(run), undisturbed)
    assert pair.find_roles() == roles
