"""A task in several files is edited during a run. The site refuses, approves, and finishes with the new code."""

import json
import subprocess

import numpy as np
import pytest
from foedus.client_sdk.tasks.entry import load_task
from foedus.models.modelfile import ModelFile
from foedus.simulations.local import FOEDUS, LocalFederation
from opt_outs import OPEN_POLICY
from plain_runs import plain_plan

pytestmark = pytest.mark.slow

TRAINING = """
import multiprocessing, pathlib, time
import numpy as np
from foedus import ArrayTask

HERE = pathlib.Path(__file__).parent

def add_step(weights):
    from steps.size import STEP
    return weights + STEP

def train(arrays, job):
    (HERE / f"started-{job.round}").touch()
    while not (HERE / "edited").exists():
        time.sleep(0.05)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return {"w": pool.apply(add_step, (arrays["w"],))}, 10, {}

task = ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(2, np.float32)}, train=train)
"""


def run_site_command(home, *arguments):
    command = [*FOEDUS, "site", *arguments, "--home", str(home.path)]
    return subprocess.run(command, input="y\n", capture_output=True, text=True, check=False).stdout


def test_run_continues_with_approved_code(tmp_path):
    study = tmp_path / "study"
    (study / "steps").mkdir(parents=True)
    (study / "training.py").write_text(TRAINING)
    (study / "steps" / "size.py").write_text("STEP = 1\n")
    entry = f"{study}/training.py:task"
    with LocalFederation(tmp_path, policy=OPEN_POLICY) as federation:
        federation.start_server()
        home = federation.add_site("anna", entry)
        federation.start_site("anna")
        plan = {
            "name": "edited",
            "task": "toy",
            "rounds": 3,
            "training": {"steps": 1},
            "cohort": {"count": 1},
            "evaluation": {"every": 0},
        }
        run = federation.submit(plain_plan(**plan), load_task(entry, {}, home.path).initial(0))
        federation.wait(run, lambda _: (study / "started-1").exists())
        (study / "steps" / "size.py").write_text("STEP = 100\n")
        (study / "edited").touch()

        federation.wait(run, lambda shown: "foedus site approve" in str(shown))
        assert not (study / "started-2").exists()
        assert json.loads(run_site_command(home, "status", "--json"))["data"]["changed_tasks"] == ["toy"]
        assert "foedus site approve" in run_site_command(home, "doctor")
        assert "-STEP = 1\n+STEP = 100\n" in run_site_command(home, "approve")

        assert federation.wait(run).state == "finished"
        assert federation.processes["anna"].poll() is None
        federation.fetch(run, "last", tmp_path / "last.safetensors")
    # Round 1 was under way during the edit, so it used the old code.
    np.testing.assert_array_equal(ModelFile.open(tmp_path / "last.safetensors").read().trainable_D, [201, 201])


HELD_TRAINING = """
import pathlib, time
import numpy as np
from foedus import ArrayTask

HERE = pathlib.Path(__file__).parent

def train(arrays, job):
    while (HERE / f"hold-{job.site}").exists():
        time.sleep(0.05)
    return {"w": arrays["w"] + 1}, 10, {}

task = ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(2, np.float32)}, train=train)
"""


@pytest.mark.parametrize(("protection", "rule"), [("masks", "mean"), ("committee", "median")])
def test_a_stored_update_is_aggregated_without_running_changed_code(tmp_path, protection, rule):
    with LocalFederation(tmp_path, policy=OPEN_POLICY) as federation:
        federation.start_server()
        for name in "abc":
            (tmp_path / f"{name}.py").write_text(HELD_TRAINING)
            federation.add_site(name, f"{tmp_path}/{name}.py:task")
            federation.start_site(name)
        federation.sign_roster()
        (tmp_path / "hold-c").touch()
        plan = {
            "name": "edited",
            "task": "toy",
            "rounds": 1,
            "protection": protection,
            "aggregator": {"name": rule},
            "training": {"steps": 1},
            "evaluation": {"every": 0},
        }
        run = federation.submit(plain_plan(**plan), load_task(f"{tmp_path}/b.py:task", {}, tmp_path).initial(0))
        federation.wait(run, lambda _: "training_finished" in federation.log("a"))
        federation.kill("a")
        (tmp_path / "a.py").write_text(HELD_TRAINING + "(HERE / 'unapproved-code-ran').touch()\n")
        federation.start_site("a")
        federation.wait(run, lambda _: federation.log("a").count("session_opened") > 1)
        (tmp_path / "hold-c").unlink()

        assert federation.wait(run).state == "finished"
        federation.fetch(run, "last", tmp_path / "last.safetensors")
    assert not (tmp_path / "unapproved-code-ran").exists()
    np.testing.assert_allclose(ModelFile.open(tmp_path / "last.safetensors").read().trainable_D, 1, atol=1e-4)
