"""A model with class names trains with a site, a server or a submitter of release 0.3.0."""

import time

import pytest
from foedus.models.modelfile import ModelFile
from foedus.server.config import ServerHome
from release import CURRENT, V0_3
from release_federation import Federation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TASK = """
import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss

class Rows(list):
    classes = ["low", "high"]
    targets_match_classes = True

def task_for(index):
    features = torch.randn(100, 2, generator=torch.Generator().manual_seed(index))
    data = Rows((x, int(x[0] > 0)) for x in features)
    model = lambda: torch.nn.Linear(2, 2)
    return foedus.TorchTask(name="toy", model=model, loss=ClassificationLoss(), train_data=lambda: data)
"""
CREATE_DATABASE = """
import pathlib, sys
from foedus.server.database import Store
Store(pathlib.Path(sys.argv[1])).close()
"""
PLAN = 'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 2\ntraining = { steps = 4 }\nevaluation = { every = 0 }'


@pytest.mark.parametrize("outdated", ["site-0", "server", "operator"])
def test_the_run_finishes_and_warns_of_an_outdated_site(tmp_path, outdated):
    old, task, plan = V0_3.export(), tmp_path / "task.py", tmp_path / "plan.toml"
    task.write_text(TASK)
    plan.write_text(PLAN)
    with Federation(tmp_path) as federation:
        if outdated == "server":
            home = ServerHome(federation.folder / "server")
            home.database.unlink()  # the release cannot open the current schema
            old.python("-c", CREATE_DATABASE, home.database)
            old.python("-m", "foedus", "server", "operator", home.folder)
            federation.environment, federation.operator_version = old.environment, old
        federation.start_server()
        for index in range(2):
            version = old if outdated == f"site-{index}" else CURRENT
            federation.enrol(index, version, task)
            federation.start(index, version)
        federation.operator_version = CURRENT
        federation.json("task", "init", f"{task}:task_for", tmp_path / "initial", "--with", "index=0")
        while sum(site.connected for site in federation.client.sites()) < 2:
            time.sleep(0.1)
        federation.operator_version = old if outdated == "operator" else CURRENT
        shown = federation.client.show(federation.finish(federation.json("run", "submit", plan)["id"]).id)
        fetched = federation.client.fetch(shown.id, path=tmp_path / "last")
    assert [site.num_counted for site in shown.sites] == [2, 2]
    assert ModelFile.open(fetched.path).layout.labels == (() if outdated == "server" else ("low", "high"))
    warned = ["at site-0 cannot" in notice.text for notice in shown.notices if notice.code == "labels_unverified"]
    assert warned == [True] * (outdated == "site-0")
