"""Tasks that leave their device to the site."""

import subprocess
import sys

import pytest
from foedus.examples.heart.task import task_for
from foedus.plan import Cohort, LocalTraining
from plain_runs import OpenFederation, plain_plan

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("plain", None),
        ("heart", None),
        ("huggingface", None),
        ("trainer", None),
        ("lightning", None),
        ("plain", {"dp": 2}),
    ],
)
def test_auto_trains_on_the_gpu_and_matches_the_cpu(worker, tmp_path, kind, layout):
    worker.require_emulator()
    worker.call("check_site", name="check_auto", folder=str(tmp_path), kind=kind, layout=layout)


@pytest.mark.parametrize("kind", ["heart", "huggingface", "trainer", "lightning"])
def test_dp_sgd_and_the_doctor_accept_a_portable_task(worker, tmp_path, kind):
    worker.require_emulator()
    worker.call("check_site", name="check_private", folder=str(tmp_path), kind=kind)


@pytest.mark.parametrize("layout", [{"dp": 2}, {"dp": 2, "shard": True}], ids=["dp", "shard"])
def test_ranks_sum_and_evaluate_privately_like_the_cpu(worker, tmp_path, layout):
    worker.require_emulator()
    worker.call("check_site", name="check_private_cluster", folder=str(tmp_path), layout=layout)


def test_the_default_plan_its_evaluation_and_adaptation_run_on_the_gpu(worker):
    worker.require_emulator()
    worker.call("check_site", name="check_default_study")


def test_code_for_cpus_is_refused_where_its_failure_would_be_silent(worker, tmp_path):
    worker.require_emulator()
    worker.call("check_site", name="check_cpu_only", folder=str(tmp_path))


def test_the_operator_sees_each_sites_device(worker, tmp_path):
    worker.require_emulator()
    sites = {"cleveland": "devices = [2]\n", "hungary": ""}
    with OpenFederation(tmp_path) as federation:
        federation.start_server()
        federation.environment = {name: worker.environment[name] for name in ("PYTHONPATH", "EMULATED_GPU_LIBRARY")}
        for name, line in sites.items():
            home = federation.add_site(name, "foedus.examples.heart.task:task_for", {"hospital": name})
            home.config.write_text(line + home.config.read_text())
            federation.start_site(name)
        plan = plain_plan(
            name="devices",
            task="heart",
            rounds=1,
            cohort=Cohort(quorum=2),
            training=LocalTraining(steps=2, batch_size=8, learning_rate=0.1),
        )
        run = federation.submit(plan, task_for(hospital="cleveland").initial(0))
        assert federation.wait(run, seconds=400).state == "finished"
        devices = {site.name: site.device for site in federation.client.sites() if site.name in sites}
        assert devices == {"cleveland": "Emulated A100", "hungary": "CPU (GPU idle)"}
        assert ["although this machine has a GPU" in federation.log(name) for name in sites] == [False, True]
    config = tmp_path / "cleveland" / "site.toml"
    config.write_text(config.read_text().replace("[2]", '"auto"'))
    command = [sys.executable, "-m", "foedus", "site", "up", "--home", config.parent]
    without_gpu = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert without_gpu.returncode == 2
    assert "this site had a GPU" in without_gpu.stderr
