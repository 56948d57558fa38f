"""The first commands of the dashboard and tracking guides work against a finished run."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import foedus
import pytest
from dashboards import Dashboard
from shell import Shell
from threaded_federation import load_toy, serve

GUIDES = Path(__file__).resolve().parents[2] / "docs" / "guides"

pytestmark = pytest.mark.slow


def read_first_command(guide, replacements):
    """Return the arguments of the guide's first command, with its placeholders replaced."""
    line = re.search(r"^```sh\nfoedus (.*)$", (GUIDES / guide).read_text(), re.MULTILINE)[1]
    return [replacements.get(word, word) for word in shlex.split(line, comments=True)]


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    with serve(tmp_path_factory.mktemp("federation")) as operator:
        client = foedus.connect(operator)
        yield operator, client.wait(client.submit({"rounds": 2, "training": {"steps": 1}}, load_toy()))


async def test_watch_writes_a_tensorboard_log(finished, tmp_path):
    operator, run = finished
    await Shell(tmp_path, operator).run(*read_first_command("tracking.md", {"3fa9": run.id[:4]}))
    assert list((tmp_path / "logs" / f"toy-{run.id}").iterdir())


async def test_dashboard_lists_the_run(finished):
    operator, run = finished
    arguments = read_first_command("dashboard.md", {"vera": str(operator)})
    command = [sys.executable, "-m", "foedus", *arguments, "--no-browser"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            link = next(found[0] for line in process.stdout if (found := re.search(r"http://\S+", line)))
            assert run.id in await Dashboard(link).view("runs")
        finally:
            process.terminate()
