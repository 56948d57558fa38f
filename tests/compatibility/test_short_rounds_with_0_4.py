"""A private run falls back to what its oldest party supports, and is verified."""

import json

import pytest
from foedus.errors import VersionMismatch
from foedus.protos.levels import LEVELS, Level
from release import CURRENT, V0_4, V0_5
from release_federation import Federation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TASK = """
import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss

def task_for(index):
    features = torch.randn(100 + 50 * index, 2, generator=torch.Generator().manual_seed(index))
    data = [(x, int(x[0] > 0)) for x in features]
    model = lambda: torch.nn.Linear(2, 2)
    return foedus.TorchTask(name="toy", model=model, loss=ClassificationLoss(), train_data=lambda: data)
"""
PLAN = """
name = "toy"
task = "toy"
model = "initial"
protection = "auto"
aggregator = { name = "robust" }
privacy = { target_epsilon = 8 }
"""


def set_up(federation, versions):
    task = federation.folder / "task.py"
    task.write_text(TASK)
    if "server" in versions:
        federation.start_released_server(versions["server"])
    else:
        federation.start_server()
    for index in range(3):
        federation.enrol(index, versions.get(f"site-{index}", CURRENT), task)
        federation.start(index, versions.get(f"site-{index}", CURRENT))
    federation.json("roster", "sign", "--yes", "--submitter", "operator")
    federation.json("task", "init", f"{task}:task_for", federation.folder / "initial", "--with", "index=0")
    federation.wait_for_sites(3)


@pytest.mark.parametrize(("outdated", "rounds"), [("site-0", ""), ("operator", "rounds = 6"), ("server", "rounds = 6")])
def test_the_run_takes_six_long_rounds(tmp_path, outdated, rounds):
    versions = {outdated: V0_4.export()}
    plan = tmp_path / "plan.toml"
    plan.write_text(PLAN)
    with Federation(tmp_path) as federation:
        set_up(federation, versions)
        if outdated == "server":
            for evaluation in ("", "evaluation.every = 5"):
                plan.write_text(PLAN + evaluation)
                with pytest.raises(VersionMismatch, match="too old to choose the rounds"):
                    federation.client.submit(plan)
        plan.write_text(PLAN + rounds)
        federation.operator_version = versions.get("operator", CURRENT)
        shown = federation.finish(federation.json("run", "submit", plan)["id"])
        stored = json.loads(shown.plan_json)
        assert (stored["rounds"], stored["training"]["steps"]) == (6, 6)
        assert (stored["aggregator"]["name"], stored["aggregator"]["parameters"]) == ("agreement", {})
        assert ("long_rounds" in {notice.code for notice in shown.notices}) == (not rounds)
        federation.operator_version = CURRENT
        assert federation.json("site", "studies", "show", shown.id, "--home", federation.home(0))["is_verified"]
        fallback = federation.json("site", "studies", "show", shown.id, "--home", federation.home(1))["fallback"]
        assert "foedus 0.4.0" in fallback
        assert f"{outdated} must upgrade" in fallback


@pytest.mark.parametrize("outdated", ["site-0", "operator", "server"])
def test_a_party_of_0_5_gets_the_choices_of_its_level(tmp_path, outdated):
    versions = {outdated: V0_5.export()}
    plan = tmp_path / "plan.toml"
    plan.write_text(PLAN.replace('"auto"', '"none"'))
    with Federation(tmp_path) as federation:
        set_up(federation, versions)
        federation.operator_version = versions.get("operator", CURRENT)
        shown = federation.finish(federation.json("run", "submit", plan)["id"])
        assert json.loads(shown.plan_json)["aggregator"]["parameters"] == {"version": 2, "rounds": 31}
        federation.operator_version = CURRENT
        for index in (0, 1):
            study = federation.json("site", "studies", "show", shown.id, "--home", federation.home(index))
            assert study["is_verified"]
        assert (f"{outdated} must upgrade" in study["fallback"]) == (LEVELS[Level.V0_5] != LEVELS[max(Level)])
