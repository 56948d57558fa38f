"""The Sites page shows the device that each site reports."""

import re

from dashboards import open_dashboard
from loopback import loopback
from real_sites import enrolled, serving

TORCH_TASK = """
import torch
from foedus import TorchTask

toy = TorchTask(name="toy", model=lambda: torch.nn.Linear(2, 1), loss=None, train_data=list, device="cpu")
"""


async def test_the_sites_page_shows_each_device(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        async with serving(local, await enrolled(local, "a", source=TORCH_TASK), await enrolled(local, "b")):
            page = await dashboard.read("sites")
    assert re.search(r"\ba connected now toy CPU \d", page), page
    assert "CPU" not in page.partition("b connected")[2]
