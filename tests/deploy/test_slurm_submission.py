"""Submission to a real Slurm cluster of two hosts, each of which resolves its own name to a loopback address."""

import json
import os
from pathlib import Path

import pytest
from foedus.extensions.slurm.records import scan_records
from slurm_cluster import explain_unavailable, slurm_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TOY_JOB = Path(__file__).parents[1] / "support/cluster/cluster_jobs.py"
IMPORTS = """
import sys
from pathlib import Path
from foedus.extensions.slurm import jobs as slurm
from foedus.client_sdk.config.cluster import ClusterSettings
settings = ClusterSettings(sbatch=tuple(sys.argv[1:]))
"""
SUBMIT = f"""{IMPORTS}
try:
    print(slurm.submit_job("same-name", settings, ["sleep", "infinity"], Path("job.log")))
except slurm.SlurmError as error:
    print("temporary" if error.is_temporary else "permanent")
"""


@pytest.fixture
def slurm(tmp_path_factory):
    if reason := explain_unavailable():
        (pytest.fail if os.environ.get("REQUIRE_SLURM") else pytest.skip)(reason)
    with slurm_cluster(tmp_path_factory.mktemp("slurm"), two_hosts=True) as cluster:
        yield cluster


def submit(slurm, *options, variables=()):
    return slurm.run("env", *variables, "python", "-c", SUBMIT, *options).strip()


def test_only_wrong_options_are_refused_for_good(slurm):
    for option in ("--partition=maintenance", "--gpus-per-node=9", "--mem=9T", "--no-such-option"):
        assert submit(slurm, option) == "permanent"
    for state in ("DRAIN", "INACTIVE"):
        slurm.run("scontrol", "update", "PartitionName=graceful", f"State={state}")
        assert submit(slurm, "--partition=graceful") == "temporary"
    assert not slurm.run("squeue", "--noheader")
    for change in (
        "create reservation StartTime=now Duration=60 Users=nobody Flags=maint Nodes=ALL",
        "update NodeName=node[1-2] State=DRAIN Reason=test",
        "update NodeName=node[1-2] State=DOWN Reason=test",
        "update PartitionName=normal State=DOWN",
    ):
        slurm.run("scontrol", *change.split())
        assert slurm.show(submit(slurm))["JobState"] == "PENDING"
        slurm.cancel_all()
    (slurm.folder / "munge.socket").unlink()
    assert submit(slurm) == "temporary"


def test_neither_variables_nor_a_repeated_submission_start_a_second_job(slurm):
    variables = ["SBATCH_ARRAY_INX=1-3", "SBATCH_WAIT=1", "SBATCH_CLUSTERS=other", "SBATCH_ACCOUNT=oncology"]
    first, second = submit(slurm, variables=variables), submit(slurm)
    slurm.wait_until(lambda: slurm.show(first)["JobState"] == "RUNNING")
    assert slurm.show(first)["Account"] == "oncology"
    assert "ArrayJobId" not in slurm.show(first)
    assert slurm.show(second)["Reason"] == "Dependency"


def test_job_trains_on_both_hosts_after_an_outage_and_a_drained_partition(slurm):
    config, log = slurm.folder / "slurm.conf", slurm.folder / "site.log"
    (controller,) = (process for process in slurm.processes if "slurmctld" in process.args)
    slurm.processes.remove(controller)
    slurm.run("scontrol", "shutdown", "slurmctld")
    controller.wait()
    config.write_text(config.read_text().replace("Default=YES", "Default=YES State=DRAIN"))
    settings = {"sbatch": [], "machines": 2, "address": "192.0.2.1:0"}  # node1, in the cluster's own network namespace
    slurm.start("site", "python", TOY_JOB, slurm.folder, json.dumps({"settings": settings}))
    site = slurm.processes[-1]
    slurm.wait_until(lambda: "slurm_failed" in log.read_text())
    assert scan_records(slurm.folder)

    slurm.start("slurmctld", "slurmctld", "-D")
    slurm.wait_until(lambda: "inactive or drain" in (slurm.folder / "slurmctld.log").read_text())
    assert scan_records(slurm.folder)
    slurm.run("scontrol", "update", "PartitionName=normal", "State=UP")
    assert site.wait() == 0, log.read_text()
    assert "num_steps=20" in log.read_text()
    assert len(slurm.run("squeue", "--noheader", "--states=all").splitlines()) == 1
