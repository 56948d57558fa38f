"""The commands of the quickstart page, executed verbatim."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path

import foedus
import pytest
from foedus.simulations.local import free_port

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "quickstart.md").read_text()
COMMANDS_PER_SITE = 2


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}(?: [^\n]*)?\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


def commands() -> list[str]:
    return [line for block in blocks("sh") for line in block.splitlines()]


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[tuple[Path, dict[str, str], list[subprocess.Popen[bytes]]]]:
    """A folder, an environment with ``foedus`` on its path, and the processes to end."""
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    running: list[subprocess.Popen[bytes]] = []
    yield tmp_path, environment, running
    for process in reversed(running):
        process.send_signal(signal.SIGTERM)
    for process in running:
        assert process.wait(60) == 0, "an 'up' that is asked to end exits with 0"


def test_the_page_counts_its_commands_rightly() -> None:
    assert len(commands()) + 1 == 11
    assert PAGE.startswith("# Quickstart")
    assert "Eleven commands" in PAGE
    for site in ("st-anna", "st-bernard"):
        assert sum(line.startswith("foedus site") and site in line for line in commands()) == COMMANDS_PER_SITE


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_page_works(shell: tuple[Path, dict[str, str], list[subprocess.Popen[bytes]]]) -> None:
    folder, environment, running = shell
    (folder / "training.py").write_text(blocks("python")[0])
    (folder / "plan.toml").write_text(blocks("toml")[0])
    port = free_port()

    def run(line: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            ["bash", "-c", line], cwd=folder, env=environment, input="y\n", capture_output=True, text=True, timeout=300
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done

    def start(line: str) -> Path:
        with (path := folder / f"{len(running)}.log").open("wb") as log:
            running.append(subprocess.Popen(shlex.split(line), cwd=folder, env=environment, stdout=log, stderr=log))
        return path

    outputs, run_id = [], ""
    for line in "".join(blocks("(?:sh|console)")).replace("8443", str(port)).splitlines():
        if line == "foedus server up":
            settings = folder / "foedus-server" / "server.toml"
            settings.write_text(settings.read_text() + f'web = "127.0.0.1:{free_port()}"\n')
            start(line)
            _wait_until_up(folder, environment)
        elif line.startswith("foedus site up"):
            start(line)
        elif line == "foedus dashboard":
            log, deadline = start(f"{line} --no-browser"), time.monotonic() + 120
            while "http://127.0.0.1" not in log.read_text():
                assert time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
        elif line.endswith("--dry-run"):
            client, deadline = foedus.connect(folder / "foedus-server" / "operator"), time.monotonic() + 120
            while not all(site.connected for site in client.sites()):
                assert time.monotonic() < deadline
                time.sleep(0.1)
            assert "first would start\n" in run(line).stdout
        elif line.startswith("foedus run submit"):
            done = run(line)
            outputs.append(done.stdout + done.stderr)
            run_id = re.findall(r"run (\w+) \(first\)", done.stderr)[0]
        elif line.startswith("foedus plan check"):  # after the edit that the page describes
            secure = 'protection = "auto"\n' + blocks("toml")[0].replace("minimum = 2", "minimum = 3")
            (folder / "plan.toml").write_text(secure)
            assert "can run with 3 sites" in run(line).stdout
        elif line.startswith("foedus run ls"):
            assert run(line).stdout.count("finished") == 2
        else:
            run(line.replace(" ID", f" {run_id}"))

    plain, masked = ([float(loss) for loss in re.findall(r"round evaluated.*loss=(\S+)", one)] for one in outputs)
    assert len(plain) == 5
    assert plain[-1] < 0.01 * plain[0]
    assert masked == pytest.approx(plain, abs=0.02 * plain[0])
    assert 'selected "masks"' in outputs[1]
    assert (folder / "model.safetensors").exists()


def test_the_page_lists_every_extra_for_users() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    listed = {name for cell in re.findall(r"^\| (`.*?) \|", PAGE, re.MULTILINE) for name in cell.split("`")}
    assert extras.keys() - {"dev", "bench", "docs"} <= listed
    assert "dashboard" in blocks("bash")[0]


def _wait_until_up(folder: Path, environment: dict[str, str]) -> None:
    deadline = time.monotonic() + 60
    while subprocess.run(["foedus", "server", "status"], cwd=folder, env=environment, capture_output=True).returncode:
        assert time.monotonic() < deadline, (folder / "0.log").read_text()
