"""A run that release 0.1.0 finished can be extended after the server is upgraded, with sites that are not."""

from functools import partial

import numpy as np
import pytest
from foedus.server.config import ServerHome
from release import V0_1, Version
from release_federation import MASKS, Federation, reference_model

pytestmark = pytest.mark.slow

FEDADAM = 'server_optimizer = { name = "fedadam" }'


def test_extension_equals_a_longer_run_of_the_release(tmp_path_factory):
    release = V0_1.export()
    with Federation(tmp_path_factory.mktemp("homes")) as federation:
        home = ServerHome(federation.folder / "server")
        home.database.unlink()  # the release cannot open the current schema
        release.python("-m", "foedus", "server", "operator", home.folder)
        federation.environment = release.environment
        federation.start_server()
        for index in range(5):
            federation.enrol(index, release)
            federation.start(index, release)
        federation.sign_roster()
        with pytest.MonkeyPatch.context() as patch:  # the release's server accepts only its own plan format
            patch.setattr(federation, "invoke", partial(release.python, "-m", "foedus", cwd=federation.folder))
            patch.setattr(Version, "environment", release.environment | {"FOEDUS_OPERATOR": str(federation.operator)})
            whole, part, masked = [
                federation.finish(federation.submit_plan(settings, sites=5, rounds=rounds, seed=seed))
                for settings, rounds, seed in ((FEDADAM, 6, 1), (FEDADAM, 3, 1), (MASKS, 2, 2))
            ]
        federation.terminate("server")
        federation.start_server()
        federation.json("run", "extend", part.id, "--rounds", 3)
        assert federation.finish(part.id).last_sha256 == whole.last_sha256
        federation.json("run", "extend", masked.id, "--rounds", 2)
        federation.finish(masked.id)
        expected_D = reference_model(range(5), rounds=4, seed=2)
        np.testing.assert_allclose(federation.last_model(masked.id), expected_D, atol=1e-4)
        assert federation.json("run", "delete", whole.id, "--yes")["shared_bytes"]
        federation.last_model(part.id)
        federation.json("server", "audit", home.folder)
