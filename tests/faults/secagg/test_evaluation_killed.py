"""SIGKILL during the secure aggregation of private metrics: the run ends with the noise that was first drawn."""

import json

import numpy as np
import pytest
from kill_sweep import (
    MASKING_KINDS,
    Sweep,
    list_phases,
)
from loopback import plan
from secure_trial import initial

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SITES = {"a": 0.1, "b": 0.5, "c": 0.7}
TASK = """
import numpy as np
from foedus import ArrayTask

def task(loss):
    return ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(3, np.float32)},
                     train=lambda arrays, job: (arrays, 1), evaluate_examples=lambda arrays: [{"loss": loss}] * 500)
"""
EVALUATION = {"protection": "masks", "privacy": {"bounds": {"loss": [0, 1]}, "target_epsilon": 2}}
STEPS = ["opening secure aggregation", *list_phases(MASKING_KINDS, len(SITES)), "evaluating round"]


@pytest.mark.parametrize(("step", "killed"), [*((step, "all") for step in STEPS), ("recording MASKED", "server")])
def test_pooled_evaluation_resumes(new_trial, step, killed):
    trial = new_trial(start=False)
    sweep, fed, folder = Sweep(trial), trial.fed, trial.folder
    (folder / "task.py").write_text(TASK)
    homes = [fed.add_site(site, f"{folder / 'task.py'}:task", {"loss": loss}) for site, loss in SITES.items()]
    fed.sign_roster()
    trial.start_together(*SITES)
    sweep.kill_at(step)
    run = sweep.submit(plan(cohort={"minimum": 3}, evaluation=EVALUATION), initial())
    sweep.wait_for_kill()
    drawn = [json.loads(path.read_text()) for home in homes for path in home.sums.glob("evaluations/*")]
    if killed == "all":
        fed.kill("sites")
    sweep.start_server()
    if killed == "all":
        trial.start_together(*SITES)

    shown = trial.finished(run)
    expected = np.average([one["metrics"]["loss"] for one in drawn], weights=[one["num_examples"] for one in drawn])
    assert shown.rounds[0].evaluation_metrics["loss"] == pytest.approx(expected, abs=1e-12)
    assert set(shown.privacy_by_site) == set(SITES)
    assert [(home.path / "ledger/ledger").read_text().count('"evaluation"') for home in homes] == [1, 1, 1]
    assert trial.execute("SELECT * FROM secure_messages") == []
