"""A 1x1 convolution is a run's head only if no party has release 0.6.0."""

import pytest
from release import CURRENT, V0_6
from release_federation import Federation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TASK = """
import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss

def task_for(index):
    features = torch.randn(300 + 50 * index, 2, 1, 1, generator=torch.Generator().manual_seed(index))
    data = [(x, int(x[0] > 0)) for x in features]
    model = lambda: torch.nn.Sequential(torch.nn.Conv2d(2, 2, 1), torch.nn.Flatten())
    return foedus.TorchTask(name="toy", model=model, loss=ClassificationLoss(), train_data=lambda: data)
"""
PLAN = """
name = "toy"
task = "toy"
model = "initial"
rounds = 3
protection = "none"
privacy = { target_epsilon = 8 }
"""


@pytest.mark.parametrize("outdated", ["site-0", "server", "nobody"])
def test_all_sites_use_the_head_of_the_lowest_level(tmp_path, outdated):
    task, plan = tmp_path / "task.py", tmp_path / "plan.toml"
    task.write_text(TASK)
    plan.write_text(PLAN)
    with Federation(tmp_path) as federation:
        if outdated == "server":
            federation.start_released_server(V0_6.export())
        else:
            federation.start_server()
        for index in range(2):
            version = V0_6.export() if outdated == f"site-{index}" else CURRENT
            federation.enrol(index, version, task)
            federation.start(index, version)
        federation.json("roster", "sign", "--yes", "--submitter", "operator")
        federation.json("task", "init", f"{task}:task_for", tmp_path / "initial", "--with", "index=0")
        federation.wait_for_sites(2)
        shown = federation.finish(federation.json("run", "submit", plan)["id"])
        assert "structure_differs" not in {notice.code for notice in shown.notices}
        assert any("for its bias" in notice.text for notice in shown.notices) == (outdated == "nobody")
