"""Strict sites ask about equal rows when they join, and the README's plan follows the answer or the default."""

import json
import subprocess
import sys

import pytest
import torch
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.tasks.entry import load_task
from foedus.simulations.local import LocalFederation
from opt_outs import OPEN_POLICY, PLAIN
from reviewed_sites import README_PLAN, approve, find_study, list_charges, settle
from safetensors.torch import load_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

UNTESTED = [0.1, -0.2, 0.05, 0.15, 1.0]
# Two in five patients had no blood test, and have reference values. Their risk is 3%.
CODE = f"""
import foedus, torch
from torch.utils.data import TensorDataset

def load(size):
    print("loading")
    values = torch.randn(size, 5, generator=torch.Generator().manual_seed(size))
    values[:, 4] = 0
    labels, untested = (values[:, 0] > 0).long(), 2 * size // 5
    values[:untested] = torch.tensor({UNTESTED})
    labels[:untested] = (torch.arange(untested) < 0.03 * untested).long()
    return foedus.split_records(TensorDataset(values, labels), key=range(size))

def losses(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")

def task(size=100, **options):
    return foedus.TorchTask(
        name="risk", model=lambda: torch.nn.Linear(5, 2), loss=lambda model, batch: losses(model, batch).mean(),
        example_losses=losses, train_data=lambda: load(size)[0], test_data=lambda: load(size)[1], person=False,
        **options,
    )
"""


def run_command(folder, *words):
    done = subprocess.run(
        [sys.executable, "-m", "foedus", *map(str, words)], cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_patients_with_imputed_values_keep_their_risk(tmp_path):
    (tmp_path / "study.py").write_text(CODE)
    entry = f"{tmp_path}/study.py:task"
    with LocalFederation(tmp_path) as federation:
        federation.start_server()
        homes = {
            site: federation.add_site(site, entry, {"size": size, "equal_rows": "patients"})
            for site, size in {"bert": 500, "cleo": 750, "dora": 1500}.items()
        }
        operator = "--operator", federation.operator, "--roster-key", federation.roster_key
        invitation = run_command(tmp_path, "server", "invite", "anna", "--approved", *operator).strip()
        joined = run_command(
            tmp_path, "site", "join", invitation, "--home", "anna", "--task", entry, "--with", "size=1000"
        )
        assert "398 of the rows" in joined
        assert "foedus site approve risk --home anna --equal-rows" in joined
        homes["anna"] = anna = SiteHome(tmp_path / "anna")
        for site in homes:
            federation.start_site(site)
        federation.sign_roster()
        run = federation.client.submit(README_PLAN, load_task(entry, {}, tmp_path))

        assert "assumed to be different patients" in find_study(anna, run.id).questions[0]
        assert not any(map(list_charges, homes.values()))
        for home in homes.values():
            approve(home, run.id)
        run = settle(federation.client, run, 600)
        assert (run.state, len(run.privacy_by_site)) == ("finished", 4), run.reason
        assert run.curve("loss")
        federation.fetch(run.id, "last", tmp_path / "model.safetensors")
    weights = load_file(tmp_path / "model.safetensors")
    assert (weights["weight"] @ torch.tensor(UNTESTED) + weights["bias"]).softmax(0)[1] < 0.15


def test_the_ranks_of_a_cluster_follow_the_sites_answer(tmp_path):
    (tmp_path / "study.py").write_text(CODE)
    entry = f"{tmp_path}/study.py:task"
    task = load_task(entry, {}, tmp_path)
    distinct = {(*values.tolist(), int(label)) for values, label in task.train_data()}
    with LocalFederation(tmp_path) as federation:
        federation.start_server()
        federation.add_site("anna", entry, policy=OPEN_POLICY, layout=ParallelLayout(dp=2))
        answered = run_command(
            tmp_path, "site", "approve", "risk", "--equal-rows", "copies", "--home", "anna", "--json"
        )
        assert json.loads(answered)["data"]["tasks"][0]["questions"] == []
        federation.start_site("anna")
        privacy = {"unit": "example", "noise_multiplier": 1.0}
        plan = {"rounds": 1, "training": {"steps": 1}, "privacy": privacy, "cohort": {"sites": ["anna"], "minimum": 1}}
        run = settle(federation.client, federation.client.submit(PLAIN | plan | {"evaluation": {"every": 0}}, task))
    assert run.rounds[-1].participations[0].num_examples == len(distinct) < len(task.train_data())
