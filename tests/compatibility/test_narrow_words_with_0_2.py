"""A round with a site of release 0.2.0 uses the fixed-point format, even for a large model, and is not adapted."""

import numpy as np
import pytest
import release_federation
from release import CURRENT, V0_2
from release_federation import MASKS, Federation, reference_model

pytestmark = pytest.mark.slow

REPEATS = 30_000
OLDER = "compression_older_sites"


def test_masks_are_narrow_only_without_the_released_site(tmp_path, monkeypatch):
    source = release_federation.TASK.read_text().replace("np.full(3, ", f"np.full({3 * REPEATS}, ")
    (task := tmp_path / "large.py").write_text(source.replace("/ 10, -5])", f"/ 10, -5] * {REPEATS})"))
    monkeypatch.setattr(release_federation, "TASK", task)
    versions = [CURRENT, CURRENT, CURRENT, V0_2.export()]
    (tmp_path / "federation").mkdir()
    with Federation(tmp_path / "federation") as federation:
        federation.start_server()
        for index, version in enumerate(versions):
            federation.enrol(index, version, task)
            federation.start(index, version)
        federation.sign_roster()

        def check(settings, sites, seed, atol=1e-4):
            shown = federation.finish(federation.submit_plan(settings, sites=sites, rounds=2, seed=seed))
            expected_D = np.tile(reference_model(range(sites), rounds=2, seed=seed), REPEATS)
            np.testing.assert_allclose(federation.last_model(shown.id), expected_D, atol=atol)
            return {notice.code for notice in shown.notices} & {"secagg_uncompressed", "secagg_rounding", OLDER}

        compressed = MASKS + '\ncompression = { name = "bf16" }'
        assert check(MASKS, 4, seed=1) == set()
        assert check(compressed, 4, seed=2) == {"secagg_uncompressed"}
        assert check(MASKS + '\ncompression = { name = "auto" }', 4, seed=4) == {"secagg_uncompressed", OLDER}
        # No link meets this budget, so the other sites upload bf16, and all download it.
        assert check('compression = { name = "auto", parameters = { transfer_seconds = 1e-9 } }', 4, 5, 0.05) == {OLDER}
        assert "downloads use bf16" in federation.log("server")
        assert "patch_failed" not in federation.log("site-3")
        federation.terminate("site-3")
        assert check(compressed, 3, seed=3) == set()
