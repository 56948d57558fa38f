"""Sites before 0.4.0 state the size that they need only in words. The run still waits for the offline fifth site."""

import time

import numpy as np
import pytest
from release import CURRENT, RELEASES, V0_1, V0_2, V0_3
from release_federation import MASKS, TASK, Federation, reference_model

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", RELEASES.values(), ids=RELEASES)
def test_run_waits_for_the_size_that_a_released_site_needs(tmp_path, release):
    versions = [release.export()] * 3 + [CURRENT] * 2
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index, version in enumerate(versions):
            federation.enrol(index, version)
        federation.sign_roster()
        policies = [federation.home(index) / "policy.toml" for index in range(3)]
        usual = [path.read_text() for path in policies]
        for index, version in enumerate(versions[:4]):
            federation.start(index, version)
        for seed, (policy, settings) in enumerate([("smallest_cohort = 5", ""), ('protections = ["masks"]', MASKS)]):
            for path, text in zip(policies, usual, strict=True):
                path.write_text(f"{policy}\n{text}")
            federation.json(
                "task", "init", f"{TASK}:task_for", tmp_path / "initial", "--with", "index=0", "--seed", seed
            )
            (plan := tmp_path / "plan.toml").write_text(
                'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 1\ntraining = { steps = 1 }\n'
                f'aggregator = {{ weighting = "uniform" }}\ncohort = {{ minimum = 4 }}\n{settings}\n'
            )
            run, deadline = federation.json("run", "submit", plan)["id"], time.monotonic() + 120
            while "waiting for 5 sites" not in (shown := federation.show(run)).reason:
                assert shown.state in ("queued", "running"), shown.reason
                assert time.monotonic() < deadline, shown.reason
                time.sleep(0.2)
            federation.start(4)
            federation.finish(run)
            expected_D = reference_model(range(5), rounds=1, seed=seed, weighted=False)
            np.testing.assert_allclose(federation.last_model(run), expected_D, atol=1e-4)
            federation.terminate("site-4")

        for path, text in zip(policies, usual, strict=True):
            path.write_text(f"smallest_cohort = 6\n{text}")
        shown = federation.wait(federation.submit_plan(sites=4, rounds=1, seed=2), seconds=120)
        assert shown.state == "failed"
        if release in (V0_1, V0_2, V0_3):
            assert "allow rounds of 5, not 6" in shown.reason
        else:  # later sites object in their review
            assert "smallest_cohort is 6" in shown.reason
