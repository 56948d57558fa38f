"""The object store of a server pair fails in the middle of a round."""

import time

import numpy as np
import pytest
from server_pair import average_by_definition, run_pair, train_undisturbed

pytestmark = [pytest.mark.faults, pytest.mark.slow]

OUTAGE_SECONDS = 60


def test_object_store_fails_for_a_minute(tmp_path, database_url, storage_url, seaweedfs):
    with run_pair(tmp_path / "pair", database_url, storage_url, 2) as pair:
        with pair.in_mid_round(cohort={"minimum": 2, "deadline_seconds": OUTAGE_SECONDS / 2}) as run:
            seaweedfs.stop()
        ends = time.monotonic() + OUTAGE_SECONDS
        undisturbed = train_undisturbed(tmp_path / "sqlite", 2)
        time.sleep(max(0, ends - time.monotonic()))
        assert pair.list_rounds(run)[1][0] in ("collecting", "closed")
        assert pair.fed.client.status(run).state == "running"
        assert pair.find_roles() == ("server", "standby")
        seaweedfs.start()
        np.testing.assert_array_equal(pair.finish(run), undisturbed)


def test_takeover_during_an_outage(tmp_path, database_url, storage_url, seaweedfs):
    with run_pair(tmp_path, database_url, storage_url, 2) as pair:
        with pair.in_mid_round() as run:
            seaweedfs.stop()
            pair.destroy("server")
        pair.until(lambda: pair.count_logged("standby", "lease_acquired"), "the takeover")
        assert (pair.get("standby", "/livez")[0], pair.get("standby", "/readyz")[0]) == (200, 503)
        assert pair.fed.terminate("standby") == 0, "a stop signal ends the wait for the object store"
        pair.launch("standby")
        seaweedfs.start()
        np.testing.assert_allclose(
            pair.finish(run), average_by_definition(pair.read_model(run, "initial"), 2), atol=1e-6
        )
