"""Splits that release 0.4.0 has made stay the same, also through a recovery."""

import json
import shutil
import sys

import pytest
from foedus.client_sdk.config import LedgerSettings
from foedus.client_sdk.diagnostics.doctor import check_ledger
from foedus.client_sdk.tasks.entry import load_task
from foedus.simulations.local import LocalFederation
from release import CURRENT, V0_4
from release_federation import invoke
from reviewed_sites import settle, until

pytestmark = pytest.mark.slow

SPLITS = """
import contextlib, random, datasets, foedus, numpy as np, pandas as pd, torch
from foedus.client_sdk.held_out.secret_splits import use_split_secret
from foedus.plan import LocalTraining
from torch.utils.data import TensorDataset, random_split

def stratified():
    from sklearn.model_selection import train_test_split
    return train_test_split(range(1000), stratify=np.arange(1000) % 2)

def seeded():
    torch.manual_seed(42)
    return random_split(range(1000), [0.7, 0.1, 0.2])

job = foedus.TrainingJob(run="r", round=1, site="a", training=LocalTraining(steps=1), seed=7)
for split in (
    stratified,
    seeded,
    lambda: random_split(random_split(range(1000), [800, 200])[0], [0.9, 0.1]),
    lambda: [one["id"] for one in datasets.Dataset.from_dict({"id": range(300)}).train_test_split(0.2).values()],
    lambda: torch.randperm(1000).split([800, 200]),
    lambda: np.split(np.random.permutation(1000), [800]),
    lambda: np.split(np.array(random.sample(range(1000), 1000)), [800]),
):
    load = lambda part: TensorDataset(torch.tensor([int(one) for one in split()[part]]))
    task = foedus.TorchTask(name="t", model=list, loss=sum, train_data=lambda: load(0), test_data=lambda: load(1))
    for secret in (b"secret", b""):
        with use_split_secret(secret):
            for data, held_out in ((task.draw_training_set(job), False), (task.test_data(), True)):
                units = task.find_units(data, held_out=held_out)
                print(data.tensors[0].tolist(), units and units.person_N.tolist())

sparse = [4 * 10**9 + 100 * one for one in range(300)]
print(foedus.split_records(sparse), foedus.split_records(sparse, key=int))
print(foedus.split_records(foedus.split_records(sparse)[0], [0.5, 0.5]))
print(list(foedus.split_records(pd.DataFrame({"dose": [0.1, 0.2, None] * 100, "day": pd.NaT}))[1].index))
rules = contextlib.nullcontext()
with contextlib.suppress(ImportError):
    from foedus.client_sdk.data_rules import DataRules, use_data_rules
    rules = use_data_rules(DataRules(keeps_guesses=True))
with rules:
    print(foedus.split_records(range(4 * 10**9, 4 * 10**9 + 600)))
"""

TASK = """
import foedus, pathlib, torch

def task(out):
    training, held_out = torch.utils.data.random_split(torch.arange(300.0)[:, None] / 300, [0.8, 0.2])

    def load():
        pathlib.Path(out).write_text(str(training.indices))
        return training

    loss = lambda model, batch: model(batch).square().mean()
    return foedus.TorchTask(name="t", model=lambda: torch.nn.Linear(1, 1), loss=loss, train_data=load)
"""


def test_every_kind_of_split_equals_that_of_the_release():
    pytest.importorskip("datasets")
    released, current = (version.python("-P", "-c", SPLITS).splitlines() for version in (V0_4.export(), CURRENT))
    assert len(released) == 32
    assert released[0] != released[2]
    assert current == released


def test_a_site_keeps_a_split_that_it_draws_on_import(tmp_path):
    out, entry = tmp_path / "trained.json", f"{tmp_path}/study.py:task"
    (tmp_path / "study.py").write_text(TASK)
    (tmp_path / "plan.toml").write_text(
        'name = "p"\ntask = "t"\nrounds = 1\ntraining.steps = 1\nevaluation.every = 0\n'
    )
    plan = {"rounds": 1, "training": {"steps": 1}, "cohort": {"sites": ["anna"], "minimum": 1}}
    task = load_task(entry, {"out": str(tmp_path / "public.json")}, tmp_path)

    def take():
        indices = json.loads(out.read_text())
        out.unlink()
        return indices

    def train(run=None):
        ended = settle(federation.client, run or federation.client.submit(plan, task))
        assert ended.state == "finished", ended.reason
        return take()

    def lose_ledger():
        federation.terminate("anna")
        shutil.rmtree(home.path / "ledger")
        federation.start_site("anna")

    with LocalFederation(tmp_path / "federation") as federation:
        federation.start_server()
        home = federation.add_site("anna", entry, {"out": str(out)})
        released = ["env", f"PYTHONPATH={V0_4.export().path}", sys.executable, "-P", "-m", "foedus"]
        federation.start_site("anna", released)
        secret = train()
        assert secret != task.train_data().indices

        invoke("task", "check", "t", "--plan", tmp_path / "plan.toml", "--home", home.path)
        assert take() == secret
        invoke("site", "preview", "t", tmp_path / "preview", "--home", home.path)
        assert take() == secret
        invoke("site", "doctor", "--home", home.path)
        assert take() == secret

        lose_ledger()  # the server's state is that of the release
        waiting = federation.client.submit(plan, task)
        until(lambda: "--splits" in federation.log("anna"), 240)
        assert not check_ledger(home, LedgerSettings()).ok
        invoke("ledger", "recover", "--splits", "secret", "--home", home.path)
        assert train(waiting) == secret

        lose_ledger()
        assert train() == secret

        invoke("ledger", "recover", "--splits", "public", "--home", home.path)
        assert train() == task.train_data().indices
