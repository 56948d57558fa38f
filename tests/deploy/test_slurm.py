"""Run ``site.sbatch`` on a real Slurm cluster, with a real site and server.

Periodic checkpoints are off, so training can resume only from a checkpoint that was saved when the job was stopped.
"""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from foedus.errors import ConfigError
from opt_outs import OPEN_FLAGS
from safetensors.numpy import load
from slurm_cluster import explain_unavailable, slurm_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ROOT = Path(__file__).resolve().parents[2]
SBATCH = ROOT / "deploy/cluster/site.sbatch"
STEPS = 600

PLAN = """
name = "slurm"
task = "{task}"
rounds = 1
seed = 5
privacy = "none"
protection = "none"
cohort = {{ minimum = 1 }}
training = {{ steps = {steps}, batch_size = 8, optimizer = "adam", learning_rate = 0.01 }}
"""


class Deployment:
    """A server outside Slurm, and a site with the tasks "single" (one process) and "parallel" (one rank per node)."""

    def __init__(self, slurm):
        self.slurm, self.folder = slurm, slurm.folder
        self.home, self.notes = self.folder / "site", self.folder / "notes"
        self._references = {}
        self.foedus("server", "init", "--federation=trial", "--address=127.0.0.1:8443")
        slurm.start("server", "foedus", "server", "up")
        slurm.wait_until(lambda: "server_started" in (self.folder / "server.log").read_text())
        (self.folder / "invitation").write_text(slurm.run("foedus", "server", "invite", "st-anna", "--approved"))
        (self.folder / "code").mkdir()
        code = shutil.copy(ROOT / "tests/support/slurm_task.py", self.folder / "code")
        tasks = f"--task={code}:single", f"--task={code}:parallel"
        slurm.run("foedus", "site", "join", "invitation", "--home=site", *tasks, *OPEN_FLAGS)
        self.foedus("task", "init", f"{code}:single", "initial.safetensors")
        config = (self.home / "site.toml").read_text()
        config = config.replace('[tasks."parallel"]', '[tasks."parallel"]\nlayout = { dp = 2 }')
        cluster = "\n[cluster]\ncheckpoint_seconds = 3600\nobserve = { adapt = false }\n"
        (self.home / "site.toml").write_text(config + cluster)

    def foedus(self, *words):
        return json.loads(self.slurm.run("foedus", *words, "--json"))["data"]

    def start_site(self, *options, home=None):
        return self.slurm.submit(f"--export=ALL,SITE_HOME={home or self.home}", "--gpus-per-node=1", *options, SBATCH)

    def submit(self, task, *, slow):
        shutil.rmtree(self.notes, ignore_errors=True)
        self.notes.mkdir()
        if slow:
            (self.notes / "slow").touch()
        (self.folder / "plan.toml").write_text(PLAN.format(task=task, steps=STEPS))
        return self.foedus("run", "submit", "plan.toml", "--model=initial.safetensors")["id"]

    def batches(self):
        """Return the batches that each node has trained on, in order."""
        return {path.name: path.read_text().splitlines() for path in self.notes.glob("node-*")}

    def begin(self, task, *options):
        """Start a run and the site. Return the run and the job, in the middle of training."""
        self.reference(task)
        run, job = self.submit(task, slow=True), self.start_site(*options)

        def is_training():
            assert self.slurm.show(job)["JobState"] in ("PENDING", "RUNNING"), self.log(job)
            return len(self.batches().get("node-0", ())) >= 5

        self.slurm.wait_until(is_training)
        return run, job

    def wait_for_exit(self, job):
        """Wait until the job has left its nodes, and return its state."""
        self.slurm.wait_until(lambda: self.slurm.show(job)["JobState"] not in ("RUNNING", "COMPLETING"))
        return self.slurm.show(job)["JobState"]

    def finish(self, run, job):
        """Complete the run and stop the job. Return the model and the batches."""
        (self.notes / "slow").unlink(missing_ok=True)
        self.slurm.run("foedus", "run", "watch", run)
        self.foedus("run", "fetch", run, "last", f"{run}.safetensors")
        self.slurm.run("scancel", "--signal=TERM", job)
        assert self.wait_for_exit(job) == "COMPLETED", self.log(job)
        return (self.folder / f"{run}.safetensors").read_bytes(), self.batches()

    def reference(self, task):
        """Return the model and the batches of an uninterrupted run."""
        if task not in self._references:
            model, batches = self.finish(self.submit(task, slow=False), self.start_site())
            assert model != (self.folder / "initial.safetensors").read_bytes()
            assert [len(seen) for seen in batches.values()] == {"single": 1, "parallel": 2}[task] * [STEPS]
            self._references[task] = model, batches
        return self._references[task]

    def assert_resumes(self, task, run, job):
        """Check that the job completes the interrupted run, with the same model and without repeating a step."""
        assert 0 < len(self.batches()["node-0"]) < STEPS
        model, batches = self.finish(run, job)
        expected_model, expected_batches = self.reference(task)
        assert batches == expected_batches, self.log(job)
        assert model == expected_model

    def log(self, job):
        path = self.folder / f"slurm-{job}.out"
        return path.read_text() if path.exists() else ""


@pytest.fixture(scope="module")
def shared_deployment(tmp_path_factory):
    if reason := explain_unavailable():
        (pytest.fail if os.environ.get("REQUIRE_SLURM") else pytest.skip)(reason)
    with slurm_cluster(tmp_path_factory.mktemp("slurm"), two_hosts=True) as slurm:
        yield Deployment(slurm)


@pytest.fixture
def deployment(shared_deployment):
    yield shared_deployment
    shared_deployment.slurm.cancel_all()
    for run in shared_deployment.foedus("run", "ls"):
        if run["state"] == "running":
            shared_deployment.foedus("run", "stop", run["id"], "--yes")


@pytest.mark.parametrize("task", ["single", "parallel"])
def test_time_limit_checkpoints_and_requeues(deployment, task):
    run, job = deployment.begin(task)
    # Move the limit to between 60 and 120 seconds from now, within the script's warning time.
    hours, minutes, _ = map(int, deployment.slurm.show(job)["RunTime"].split(":"))
    deployment.slurm.run("scontrol", "update", f"JobId={job}", f"TimeLimit={60 * hours + minutes + 2}")
    assert deployment.wait_for_exit(job) == "PENDING", deployment.log(job)
    assert deployment.slurm.show(job)["Restarts"] == "1"
    deployment.slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=60")
    deployment.assert_resumes(task, run, job)


@pytest.mark.parametrize(
    ("task", "partition"), [("single", "normal"), ("parallel", "normal"), ("parallel", "graceful")]
)
def test_preempted_job_checkpoints_and_requeues(deployment, task, partition):
    run, job = deployment.begin(task, f"--partition={partition}")
    deployment.slurm.submit("--partition=urgent", "--nodes=2", "--exclusive", "--wrap=true")
    assert deployment.wait_for_exit(job) == "PENDING", deployment.log(job)
    assert deployment.slurm.show(job)["Restarts"] == "1"
    deployment.assert_resumes(task, run, job)


def test_scontrol_requeue_checkpoints(deployment):
    run, job = deployment.begin("parallel")
    deployment.slurm.run("scontrol", "requeue", job)
    assert deployment.wait_for_exit(job) == "PENDING", deployment.log(job)
    deployment.assert_resumes("parallel", run, job)


@pytest.mark.parametrize("task", ["single", "parallel"])
def test_cancelled_job_checkpoints_and_does_not_requeue(deployment, task):
    run, job = deployment.begin(task)
    deployment.slurm.run("scancel", job)
    assert deployment.wait_for_exit(job) == "CANCELLED"
    deployment.assert_resumes(task, run, deployment.start_site())


def test_training_continues_and_checkpoints_after_a_node_goes_down(deployment):
    run, job = deployment.begin("parallel")
    deployment.slurm.run("scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=test")
    try:
        deployment.slurm.wait_until(lambda: '"machines": 1' in deployment.log(job))
        before = len(deployment.batches()["node-0"])
        deployment.slurm.wait_until(lambda: len(deployment.batches()["node-0"]) >= before + 5)
        assert deployment.slurm.show(job)["Restarts"] == "0"
        deployment.slurm.run("scancel", "--batch", "--signal=USR1", job)  # the time limit's signal
        assert deployment.wait_for_exit(job) == "PENDING", deployment.log(job)
    finally:
        deployment.slurm.run("scontrol", "update", "NodeName=node2", "State=RESUME")
    model, _ = deployment.finish(run, job)
    assert "training_resumed" in deployment.log(job)
    expected = load(deployment.reference("parallel")[0])
    for name, tensor in load(model).items():
        np.testing.assert_allclose(tensor, expected[name], atol=1e-4)


def test_failed_client_ends_the_agents_and_fails_the_job(deployment, tmp_path):
    shutil.copy(deployment.home / "site.toml", tmp_path)  # enough for an agent, but the client has no key
    job = deployment.start_site(home=tmp_path)
    deployment.slurm.wait_until(lambda: deployment.slurm.show(job)["JobState"] != "PENDING")
    assert deployment.wait_for_exit(job) == "FAILED"
    assert "is not enrolled" in deployment.log(job)
    assert deployment.slurm.show(job)["ExitCode"] == f"{ConfigError.exit_status}:0"
