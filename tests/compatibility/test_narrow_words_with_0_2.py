"""A round with a site of release 0.2.0 uses the fixed-point format, even for a large model."""

import numpy as np
import pytest
import release_federation
from release import CURRENT, V0_2
from release_federation import MASKS, Federation, reference_model

pytestmark = pytest.mark.slow

REPEATS = 20_000


def test_masks_are_narrow_only_without_the_released_site(tmp_path, monkeypatch):
    source = release_federation.TASK.read_text().replace("np.full(3, ", f"np.full({3 * REPEATS}, ")
    (task := tmp_path / "large.py").write_text(source.replace("/ 10, -5])", f"/ 10, -5] * {REPEATS})"))
    monkeypatch.setattr(release_federation, "TASK", task)
    (tmp_path / "release").mkdir()
    versions = [CURRENT, CURRENT, CURRENT, V0_2.export(tmp_path / "release")]
    (tmp_path / "federation").mkdir()
    with Federation(tmp_path / "federation") as federation:
        federation.start_server()
        for index, version in enumerate(versions):
            federation.enrol(index, version)
            federation.start(index, version)
        federation.sign_roster()

        def check(settings, sites, seed):
            shown = federation.finish(federation.submit_plan(settings, sites=sites, rounds=2, seed=seed))
            expected_D = np.tile(reference_model(range(sites), rounds=2, seed=seed), REPEATS)
            np.testing.assert_allclose(federation.last_model(shown.id), expected_D, atol=1e-4)
            return {notice.code for notice in shown.notices} & {"secagg_uncompressed", "secagg_rounding"}

        compressed = MASKS + '\ncompression = { name = "bf16" }'
        assert check(MASKS, 4, seed=1) == set()
        assert check(compressed, 4, seed=2) == {"secagg_uncompressed"}
        federation.terminate("site-3")
        assert check(compressed, 3, seed=3) == set()
