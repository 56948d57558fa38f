"""Unequal sites in real processes join and approve on the command line, with as few settings as their study needs."""

import json
import subprocess
import sys

import pytest
import torch
from foedus.client_sdk.storage.home import SiteHome
from foedus.simulations.local import LocalFederation
from reviewed_sites import find_study, list_charges, settle, until
from safetensors.torch import load_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SIZES = {"north": 1500, "south": 300, "east": 700}
PLAN = 'name = "study"\ntask = "risk"\n'
TASK = """
import foedus, torch
from foedus.client_sdk.losses import ClassificationLoss
from torch.utils.data import TensorDataset

def draw(size, seed):
    values = torch.randn(size, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(values, (values.sum(1) > 0).long())

def make(size=100):
    return foedus.TorchTask(
        name="risk", model=lambda: torch.nn.Linear(8, 2), loss=ClassificationLoss(), person=False,
        train_data=lambda: draw(size, size), test_data=lambda: draw(size // 2, size + 1),
    )
"""


@pytest.fixture
def federation(tmp_path):
    (tmp_path / "task.py").write_text(TASK)
    with LocalFederation(tmp_path) as federation:
        federation.start_server()
        yield federation


def run_command(federation, *words, answer=""):
    command = [sys.executable, "-m", "foedus", *map(str, words)]
    done = subprocess.run(command, cwd=federation.folder, input=answer, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def start_sites(federation, num_sites, *flags):
    operator, homes = ("--operator", federation.operator), {}
    for site, size in list(SIZES.items())[:num_sites]:
        invite = "server", "invite", site, "--approved", "--roster-key", federation.roster_key
        invitation = run_command(federation, *invite, *operator).stdout.strip()
        task = "--task", "task.py:make", "--with", f"size={size}"
        run_command(federation, "site", "join", invitation, "--home", site, *task, *flags)
        federation.start_site(site)
        homes[site] = SiteHome(federation.folder / site)
    until(lambda: sum(site.connected for site in federation.client.sites()) == num_sites)
    run_command(federation, "roster", "sign", "--yes", "--file", federation.roster_key, *operator)
    return homes


def run_study(federation, homes, plan):
    """Submit a plan and approve it at every site. Return the finished run, and the page that each site was shown."""
    (federation.folder / "plan.toml").write_text(plan)
    submit = "run", "submit", "plan.toml", "--task", "task.py:make", "--operator", federation.operator, "--json"
    id, pages = json.loads(run_command(federation, *submit).stdout)["data"]["id"], []
    for site, home in homes.items():
        until(lambda home=home: find_study(home, id).state == "waiting")
        assert not any(map(list_charges, homes.values()))
        shown = run_command(federation, "site", "studies", "approve", "study", "--home", site, answer="y\n")
        pages.append(" ".join(shown.stderr.split()))
    run = settle(federation.client, id, 800)
    assert run.state == "finished", run.reason
    assert (run.verdict.status, {*run.verdict.sites}) == ("improved", {*homes})
    return run, pages


def measure_accuracy(federation):
    run_command(federation, "run", "fetch", "study", "--force", "--operator", federation.operator)
    model, values = torch.nn.Linear(8, 2), torch.randn(2000, 8)
    model.load_state_dict(load_file(federation.folder / "model.safetensors"))
    return float((model(values).argmax(1) == (values.sum(1) > 0)).float().mean())


@pytest.mark.parametrize(("num_sites", "protection", "rule"), [(2, "none", "mean"), (3, "committee", "agreement")])
def test_a_study_without_any_setting_is_private(federation, num_sites, protection, rule):
    homes = start_sites(federation, num_sites)
    run, pages = run_study(federation, homes, PLAN)

    assert (run.plan["protection"], run.plan["aggregator"]["name"]) == (protection, rule)
    assert ("too_few_to_hide" in {notice.code for notice in run.notices}) == (num_sites == 2)
    for page in pages:
        assert ("Secure aggregation is off" in page) == ("Accept that" in page) == (num_sites == 2), page
        assert "Differential privacy is off" not in page
    for site, home in homes.items():
        guarantee = run.privacy_by_site[site]
        assert 7.9 < guarantee.training_epsilon <= 8
        assert 0 < guarantee.held_out_epsilon <= 8
        assert max(charge.epsilon for charge in list_charges(home)) <= 8
    assert measure_accuracy(federation) > 0.9


def test_secure_aggregation_without_dp_needs_one_line_and_one_flag(federation):
    homes = start_sites(federation, 3, "--max-epsilon", "none")
    run, pages = run_study(federation, homes, f'{PLAN}privacy = "none"\n')

    assert (run.plan["protection"], run.plan["privacy"]) == ("masks", None)
    for page in pages:
        assert "Differential privacy is off" in page
        assert "Secure aggregation is off" not in page
    assert measure_accuracy(federation) > 0.95
