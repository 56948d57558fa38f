"""A real site tells the operator that it evaluates on training records, unless its policy forbids that."""

import pytest
from foedus.client_sdk.tasks.entry import load_task
from loopback import loopback, plan
from real_sites import enrolled, serving

pytestmark = pytest.mark.slow

SOURCE = """
import torch, foedus

def split():
    rows = list(torch.arange(400.0).view(200, 2) / 400)
    return torch.utils.data.random_split(rows, [160, 40], GENERATOR)

def unseeded():
    generator = torch.Generator()
    generator.seed()
    return generator

toy = foedus.TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(2, 1),
    loss=lambda model, batch: model(batch).square().mean(),
    train_data=lambda: split()[0],
    test_data=lambda: split()[1],
)
"""


@pytest.mark.parametrize(
    ("generator", "policy", "is_reported"),
    [
        ("torch.default_generator", "", False),
        ("unseeded()", "", True),
        ("unseeded()", '\n[datasets.site]\nsplit = "shared"\n', False),
    ],
)
async def test_the_run_has_a_notice_only_of_a_real_overlap(generator, policy, is_reported, tmp_path):
    async with loopback(tmp_path) as local:
        home = await enrolled(local, "anna", source=SOURCE.replace("GENERATOR", generator))
        home.policy.write_text(home.policy.read_text() + policy)
        initial = load_task("toy.py:toy", {}, home.path).initial(0)
        async with serving(local, home, isolate=True):
            shown = await local.ended(await local.submit(plan(cohort={"count": 1}, evaluation={"every": 1}), initial))
    assert shown.state == "finished"
    assert any(notice.code == "held_out_overlap" for notice in shown.notices) == is_reported
    assert len(list(home.splits.iterdir())) == 1
