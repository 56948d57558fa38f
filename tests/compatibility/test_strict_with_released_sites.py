"""A current site with strict limits gets equal weights in a cohort with sites of any release."""

import numpy as np
import pytest
from release import CURRENT, RELEASES, V0_1, V0_2
from release_federation import MASKS, Federation, reference_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=RELEASES.values(), ids=RELEASES)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def federation(tmp_path_factory, release):
    old = release.export()
    with Federation(tmp_path_factory.mktemp("strict")) as federation:
        federation.start_server()
        for index, version in enumerate([CURRENT, old, old, CURRENT, CURRENT]):
            federation.enrol(index, version)
            if index < 3:
                policy = federation.home(index) / "policy.toml"
                policy.write_text('protections = ["masks"]\nsecure.mixed_models = true\n' + policy.read_text())
            federation.start(index, version)
        federation.sign_roster()
        yield federation


@pytest.mark.parametrize(
    ("settings", "seed"), [("", 1), ('coordinator = "asynchronous"\nbuffer = { size = 5 }', 2)], ids=["sync", "async"]
)
def test_run_falls_back_to_equal_weights(federation, release, settings, seed):
    shown = federation.finish(federation.submit_plan(f"{MASKS}\n{settings}", sites=5, rounds=2, seed=seed))
    expected_D = reference_model(range(5), rounds=2, seed=seed, weighted=False)
    np.testing.assert_allclose(federation.last_model(shown.id), expected_D, atol=1e-4)
    codes = {notice.code for notice in shown.notices}
    assert "secagg_weights_refused" in codes
    assert ("secagg_assignment_changed" in codes) == (release is V0_1)


def test_plan_that_states_a_default_runs_under_masks(federation, release):
    run = federation.submit_plan(MASKS, sites=5, rounds=2, seed=3, training="steps = 1, batch_size = 32")
    shown = federation.finish(run)
    expected_D = reference_model(range(5), rounds=2, seed=3, weighted=False)
    np.testing.assert_allclose(federation.last_model(shown.id), expected_D, atol=1e-4)
    codes = {notice.code for notice in shown.notices}
    assert ("secagg_defaults_omitted" in codes) == (release in (V0_1, V0_2))  # later sites read stated defaults
