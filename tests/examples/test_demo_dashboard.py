"""``foedus demo --dashboard`` shows the run and keeps its federation until it is interrupted."""

from __future__ import annotations

import asyncio
import re
import signal
from subprocess import PIPE

import psutil
import pytest
from dashboards import TABS, Dashboard
from foedus.examples.cli import demo
from foedus.simulations.local import FOEDUS


def test_every_demo_has_the_option():
    assert all("dashboard" in {option.name for option in command.params} for command in demo.commands.values())


@pytest.mark.slow
@pytest.mark.no_fork  # a forked demo has a fork server as one more child
async def test_the_dashboard_outlives_the_run_and_stops_with_the_demo(tmp_path):
    arguments = ["demo", "heart", "--rounds", "2", "--keep", tmp_path / "homes", "--dashboard"]
    process = await asyncio.create_subprocess_exec(*FOEDUS, *arguments, stdout=PIPE, stderr=PIPE)
    try:
        await process.stderr.readuntil(b"until you press Ctrl-C: ")
        dashboard = Dashboard((await process.stderr.readline()).decode().strip())
        run = re.search(r"#/runs/(\w+)/overview", dashboard.link)[1]
        views = {tab: await dashboard.read(f"runs/{run}/{tab}") for tab in TABS}
        assert re.search("finished: .* Secure aggregation On .* Timeline of round 2", views["overview"])
        assert "Hidden by secure aggregation: training metrics and each site's evaluation" in views["learning"]
        assert "cleveland 100% 2 2 0 0 0 Hidden by secure aggregation" in views["updates"]
        assert "va-long-beach connected" in await dashboard.read("sites")
        children = {child: child.cmdline() for child in psutil.Process(process.pid).children()}
    finally:
        process.send_signal(signal.SIGINT)
        output, _ = await process.communicate()
    assert process.returncode == 0
    assert b"accuracy (AUC)" in output
    assert not [command for child, command in children.items() if child.is_running()]
    assert not any(dashboard.token in log.read_text() for log in (tmp_path / "homes").glob("*.log"))
