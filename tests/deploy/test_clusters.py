"""Cluster deployment templates match the code, and the Slurm script behaves as its comments describe."""

from __future__ import annotations

import ast
import os
import re
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest
import yaml
from foedus.client_sdk.cluster.elastic.scheduler import PORT, detect_allocation
from foedus.client_sdk.cluster_settings import ClusterSettings

DEPLOY = Path(__file__).resolve().parents[2] / "deploy" / "cluster"
SBATCH = DEPLOY / "site.sbatch"
GRACE_SECONDS = ClusterSettings().grace_seconds


def documents(name: str) -> list[dict[str, Any]]:
    return [document for document in yaml.safe_load_all((DEPLOY / name).read_text()) if document]


def pods() -> dict[str, dict[str, Any]]:
    """The pods of each replicated job of the JobSet, and how many there are."""
    jobs = documents("jobset.yaml")[0]["spec"]["replicatedJobs"]
    return {job["name"]: job["template"]["spec"] for job in jobs}


# Kubernetes


def test_the_client_finds_its_machines_and_the_agents_the_client() -> None:
    jobs = pods()
    num_pods = sum(spec["completions"] for spec in jobs.values())
    set_name = documents("jobset.yaml")[0]["metadata"]["name"]
    for spec in jobs.values():
        place = {entry["name"]: entry["value"] for entry in spec["template"]["spec"]["containers"][0]["env"]}
        found = detect_allocation({**place, "JOB_COMPLETION_INDEX": "0"})
        assert found is not None
        assert found.machines == num_pods == sum(one["parallelism"] for one in jobs.values())
        assert found.address == f"{set_name}-client-0-0.{set_name}:{PORT}"
        limits = spec["template"]["spec"]["containers"][0]["resources"]["limits"]
        assert found.processes == limits["nvidia.com/gpu"]


def test_pods_have_time_to_save_and_no_more_rights_than_they_need() -> None:
    for spec in pods().values():
        pod = spec["template"]["spec"]
        assert pod["terminationGracePeriodSeconds"] > GRACE_SECONDS
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["automountServiceAccountToken"] is False
        container = pod["containers"][0]["securityContext"]
        assert container["readOnlyRootFilesystem"] is True
        assert container["allowPrivilegeEscalation"] is False
        assert container["capabilities"] == {"drop": ["ALL"]}
        mounted = {mount["name"] for mount in pod["containers"][0]["volumeMounts"]}
        assert mounted == {volume["name"] for volume in pod["volumes"]}


def test_agents_have_no_credentials_and_share_the_checkpoints() -> None:
    def claims(name: str) -> set[str]:
        volumes = pods()[name]["template"]["spec"]["volumes"]
        return {v["persistentVolumeClaim"]["claimName"] for v in volumes if "persistentVolumeClaim" in v}

    assert claims("agents") == {"st-anna-checkpoints"}
    assert claims("client") == {"st-anna-checkpoints", "st-anna-home"}


def test_only_the_sites_own_pods_reach_each_other() -> None:
    policy = next(document for document in documents("jobset.yaml") if document["kind"] == "NetworkPolicy")
    labels = {tuple(spec["template"]["metadata"]["labels"].items()) for spec in pods().values()}
    (selected,) = labels
    assert tuple(policy["spec"]["podSelector"]["matchLabels"].items()) == selected
    (rule,) = policy["spec"]["ingress"]
    assert [tuple(one["podSelector"]["matchLabels"].items()) for one in rule["from"]] == [selected]


def test_the_queue_of_the_jobset_is_defined_and_large_enough() -> None:
    defined = {(document["kind"], document["metadata"]["name"]): document for document in documents("kueue.yaml")}
    labels = documents("jobset.yaml")[0]["metadata"]["labels"]
    queue = defined["LocalQueue", labels["kueue.x-k8s.io/queue-name"]]
    assert ("WorkloadPriorityClass", labels["kueue.x-k8s.io/priority-class"]) in defined
    (group,) = defined["ClusterQueue", queue["spec"]["clusterQueue"]]["spec"]["resourceGroups"]
    (flavor,) = group["flavors"]
    assert ("ResourceFlavor", flavor["name"]) in defined
    quota = {resource["name"]: resource["nominalQuota"] for resource in flavor["resources"]}
    asked = sum(
        spec["parallelism"] * spec["template"]["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"]
        for spec in pods().values()
    )
    assert quota["nvidia.com/gpu"] >= asked
    assert set(quota) == set(group["coveredResources"])


# Slurm


def test_the_sbatch_script_asks_for_a_gang_that_survives_a_loss_and_a_time_limit() -> None:
    asked = dict(re.findall(r"^#SBATCH --([a-z-]+)(?:=(\S+))?$", SBATCH.read_text(), flags=re.M))
    assert {"no-kill", "requeue"} <= set(asked)
    assert asked["ntasks-per-node"] == "1"
    told, before = re.fullmatch(r"B:(\w+)@(\d+)", asked["signal"]).groups()  # type: ignore[union-attr]
    assert told == "USR1"
    assert int(before) > GRACE_SECONDS


STAND_INS = {
    # Runs the command on two nodes at once and passes SIGTERM on.
    "srun": """
        while [ "${1#--}" != "$1" ]; do shift; done
        SLURM_NODEID=0 "$@" & one=$!
        SLURM_NODEID=1 "$@" & two=$!
        trap 'kill -TERM "$one" "$two"' TERM
        wait "$one"; status=$?
        if kill -0 "$one" 2>/dev/null; then wait "$one"; status=$?; fi
        kill -TERM "$two" 2>/dev/null; wait "$two"
        exit "$status"
    """,
    "scontrol": 'echo "scontrol $*" >> "$LOG"',
    "foedus": """
        echo "$*" >> "$LOG"
        trap 'echo "left $2" >> "$LOG"; exit 0' TERM
        [ -z "$ENDS" ] || exit "$ENDS"
        touch "$LOG.$2"
        while true; do sleep 0.05; done
    """,
}


@pytest.fixture
def slurm(tmp_path: Path) -> dict[str, str]:
    """An environment whose ``srun``, ``scontrol`` and ``foedus`` write down what they are asked."""
    for name, body in STAND_INS.items():
        path = tmp_path / name
        path.write_text(f"#!/bin/bash\n{body}")
        path.chmod(0o755)
    place = {"SITE_HOME": "/shared/st-anna", "SLURM_JOB_ID": "17", "LOG": str(tmp_path / "log"), "ENDS": ""}
    return {**os.environ, **place, "PATH": f"{tmp_path}:{os.environ['PATH']}"}


def run_until_signalled(slurm: dict[str, str], number: signal.Signals) -> tuple[int, list[str]]:
    process = subprocess.Popen(["bash", str(SBATCH)], env=slurm)
    try:
        while not all(Path(f"{slurm['LOG']}.{kind}").exists() for kind in ("up", "cluster-agent")):
            assert process.poll() is None
            time.sleep(0.02)
        process.send_signal(number)
        status = process.wait(timeout=30)
    finally:
        process.kill()
    return status, Path(slurm["LOG"]).read_text().splitlines()


def test_the_client_runs_on_the_first_node_and_agents_on_the_others(slurm: dict[str, str]) -> None:
    status, said = run_until_signalled(slurm, signal.SIGTERM)
    assert status == 0
    assert sorted(said[:2]) == ["site cluster-agent --home /shared/st-anna", "site up --home /shared/st-anna"]
    assert sorted(said[2:]) == ["left cluster-agent", "left up"]  # cancelled: it does not queue up again


def test_before_its_time_is_up_everything_is_saved_and_queued_again(slurm: dict[str, str]) -> None:
    status, said = run_until_signalled(slurm, signal.SIGUSR1)
    assert status == 0
    assert sorted(said[2:4]) == ["left cluster-agent", "left up"]
    assert said[4:] == ["scontrol requeue 17"]


def test_a_client_that_fails_fails_the_job(slurm: dict[str, str]) -> None:
    assert subprocess.run(["bash", str(SBATCH)], env={**slurm, "ENDS": "5"}, check=False).returncode == 5
    without = {name: value for name, value in slurm.items() if name != "SITE_HOME"}
    assert subprocess.run(["bash", str(SBATCH)], env=without, capture_output=True, check=False).returncode != 0


# Ray


def test_the_ray_script_says_where_the_client_is_as_it_is_read() -> None:
    source = (DEPLOY / "site_on_ray.py").read_text()
    constants = {
        node.targets[0].id: ast.literal_eval(node.value)
        for node in ast.parse(source).body
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name)
    }
    assert constants["PORT"] == PORT
    names = re.findall(r'"(NODE_RANK|NNODES|MASTER_ADDR|MASTER_PORT|LOCAL_WORLD_SIZE)": ', source)
    found = detect_allocation(dict.fromkeys(names, "3"))
    assert found is not None
    assert (found.index, found.machines, found.address, found.processes) == (3, 3, "3:3", 3)
