"""An approval fails if many examples would count as zero, and the server does not learn their share."""

import json
import time

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.tasks.entry import load_task
from foedus.simulations.local import LocalFederation
from reviewed_sites import README_PLAN, approve, find_study, list_charges

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

CODE = """
import foedus, torch
from torch.utils.data import TensorDataset

def load(size):
    return TensorDataset(torch.randn(size, 5, generator=torch.Generator().manual_seed(size)), torch.arange(size) % 4)

task = foedus.TorchTask(
    name="risk", model=lambda: torch.nn.Linear(5, 1), train_data=lambda: load(100), test_data=lambda: load(40),
    loss=lambda model, batch: model(batch[0]).square().sum() / batch[1].sum(),
)
"""


def test_the_administrator_sees_the_share_and_the_researcher_only_the_doubt(tmp_path):
    (tmp_path / "study.py").write_text(CODE)
    entry = f"{tmp_path}/study.py:task"
    with LocalFederation(tmp_path) as federation:
        federation.start_server()
        homes = {site: federation.add_site(site, entry) for site in ("anna", "bert", "cleo")}
        result = CliRunner().invoke(root, ["site", "approve", "risk", "--home", str(homes["anna"].path), "--json"])
        (question,) = json.loads(result.stdout)["data"]["tasks"][0]["questions"]
        assert "have no finite gradient" in question
        for site in homes:
            federation.start_site(site)
        federation.sign_roster()
        run = federation.client.submit(README_PLAN, load_task(entry, {}, tmp_path))
        assert list(find_study(homes["anna"], run.id).questions) == [question]
        study = find_study(homes["anna"], run.id)
        words = ["site", "studies", "approve", run.id, "--digest", study.sha256, "--home", str(homes["anna"].path)]
        result = CliRunner().invoke(root, words)
        assert "DP-SGD would count 25% of the 100" in str(result.exception)
        assert find_study(homes["anna"], run.id).needs_decision
        approve(homes["anna"], run.id)  # skips the command's check
        while not (warnings := [one.text for one in run.notices if one.code == "training_changed"]):
            assert run.state in ("queued", "running"), run.reason
            time.sleep(0.2)
            run = federation.client.status(run.id)
        assert "only beside other examples" in warnings[0]
        assert "that were tried" not in repr(run)
        assert not any(map(list_charges, homes.values()))
