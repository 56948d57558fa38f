"""Kept optimizer state on real processes: kill -9, and the consent of a site that requires secure aggregation."""

import time

import foedus
import optimizer_task
import pytest
from foedus.errors import RoundFailed
from foedus.models.modelfile import ModelFile
from foedus.simulations.local import LocalFederation
from loopback import plan
from opt_outs import OPEN_POLICY
from optimizer_task import TRAINING, make, measure_distance, run_reference

pytestmark = pytest.mark.slow


def test_optimizer_state_survives_kill(tmp_path):
    initial, gate = make().initial(0), tmp_path / "gate"
    with LocalFederation(tmp_path, policy=OPEN_POLICY) as federation:
        federation.start_server()
        for index in (0, 1):
            federation.add_site(f"site-{index}", f"{optimizer_task.__file__}:make", {"index": index, "gate": str(gate)})
            federation.start_site(f"site-{index}")
        cohort = {"minimum": 2, "deadline_seconds": 600}
        run = federation.submit(plan(rounds=1, training=TRAINING, cohort=cohort, evaluation={"every": 0}), initial)
        assert federation.wait(run, seconds=300).state == "finished"
        gate.touch()
        federation.client.extend(run, 2)
        deadline = time.monotonic() + 300
        while not gate.with_suffix(".reached").exists():
            assert time.monotonic() < deadline
            time.sleep(0.02)

        for name in ("server", "site-0", "site-1"):
            federation.kill(name)
        gate.unlink()
        federation.start_server()
        for name in ("site-0", "site-1"):
            federation.start_site(name)
        assert federation.wait(run, seconds=300).state == "finished"
        model = ModelFile.open(federation.client.fetch(run, path=tmp_path / "last.safetensors").path).read()
    assert measure_distance(model, run_reference(initial, 2, 3)) < 1e-5


@pytest.mark.parametrize("consents", [False, True])
def test_strict_sites_train_with_dp_sgd_only_after_consent(consents):
    tasks = {f"site-{index}": make(index % 3) for index in range(5)}
    policy = OPEN_POLICY | {"protections": ["masks"], "secure": {"optimizer_state": consents}}
    wanted = {
        "name": "kept",
        "task": "toy",
        "rounds": 2,
        "training": TRAINING | {"batch_size": 16},
        "protection": "masks",
        "privacy": {"unit": "example", "clip_norm": 1.0, "target_epsilon": 3.0},
        "evaluation": {"every": 0},
    }
    with foedus.local_federation(tasks, policy=policy) as federation:
        run = federation.client.submit(wanted, tasks["site-0"])
        if consents:
            assert [one.num_sites for one in federation.client.wait(run, timeout=300).rounds] == [5, 5]
            assert any(federation.folder.glob("*/state/*/2.*/optimizer.safetensors"))
        else:
            with pytest.raises(RoundFailed, match="optimizer_state = true"):
                federation.client.wait(run, timeout=300)
