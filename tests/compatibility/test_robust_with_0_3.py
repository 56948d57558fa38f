"""The README's plan still runs, and is verified, if a site or the submitter has release 0.3.0."""

import json
import time

import pytest
from release import CURRENT, V0_3
from release_federation import Federation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TASK = """
import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss

def task_for(index):
    features = torch.randn(100, 2, generator=torch.Generator().manual_seed(index))
    data = [(x, int(x[0] > 0)) for x in features]
    model = lambda: torch.nn.Linear(2, 2)
    return foedus.TorchTask(name="toy", model=model, loss=ClassificationLoss(), train_data=lambda: data)
"""
PLAN = """
name = "toy"
task = "toy"
model = "initial"
rounds = 2
protection = "auto"
aggregator = { name = "robust" }
privacy = { tune = "auto", target_epsilon = 8 }
training = { steps = 4 }
evaluation = { every = 0 }
"""


@pytest.mark.parametrize("outdated", ["site-0", "operator"])
def test_the_run_falls_back_and_names_the_outdated_party(tmp_path, outdated):
    old, task, plan = V0_3.export(), tmp_path / "task.py", tmp_path / "plan.toml"
    task.write_text(TASK)
    plan.write_text(PLAN)
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index in range(3):
            version = old if outdated == f"site-{index}" else CURRENT
            federation.enrol(index, version, task)
            federation.start(index, version)
        federation.json("roster", "sign", "--yes", "--submitter", "operator")
        federation.json("task", "init", f"{task}:task_for", tmp_path / "initial", "--with", "index=0")
        while sum(site.connected for site in federation.client.sites()) < 3:
            time.sleep(0.1)
        federation.operator_version = old if outdated == "operator" else CURRENT
        shown = federation.finish(federation.json("run", "submit", plan)["id"])
        assert json.loads(shown.plan_json)["aggregator"]["name"] == "trimmed-mean"
        notices = {notice.code: notice.text for notice in shown.notices}
        assert f"needs a newer foedus at {outdated}." in notices["rule_selected"]
        federation.operator_version = CURRENT
        assert federation.json("site", "studies", "show", shown.id, "--home", federation.home(0))["is_verified"]
