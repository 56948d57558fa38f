"""The roles of two servers on one database, and a takeover in mid-round after the loss of a machine."""

import numpy as np
import pytest
from server_pair import average_by_definition, run_pair

pytestmark = pytest.mark.faults


def test_standby_finishes_the_run_of_a_destroyed_server(tmp_path, database_url, storage_url):
    with run_pair(tmp_path, database_url, storage_url, num_sites=2) as pair:
        assert pair.find_roles() == ("server", "standby")
        assert pair.get("standby", "/livez")[0] == 200
        assert "foedus_server_active 1.0" in pair.get("server", "/metrics")[1]
        assert "foedus_server_active 0.0" in (page := pair.get("standby", "/metrics")[1])
        assert "foedus_sites" not in page
        with pair.in_mid_round() as run:
            pair.destroy("server")
        model = pair.finish(run)
        np.testing.assert_allclose(model, average_by_definition(pair.read_model(run, "initial"), 2), atol=1e-6)
        assert pair.get("standby", "/readyz")[0] == 200
        assert "foedus_server_active 1.0" in pair.get("standby", "/metrics")[1]
