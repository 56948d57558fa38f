"""The commands and the prediction of the worked study, as typed. ``test_examples.py`` runs its simulation."""

import os
import re
import runpy
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import foedus
import pytest
import torch
from manual import DOCS, EXAMPLES, write_page_files
from safetensors.torch import load_file
from server_settings import configure_server
from services import reserve_port

PAGE = (DOCS / "worked-study.md").read_text(encoding="utf-8")
SITES = ("cleveland", "hungary", "switzerland", "va-long-beach")


def read_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture
def shell(tmp_path):
    """Yield a function that runs a block, answers yes to each question, and returns the output."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    port, groups = str(reserve_port()), []

    def run(block):
        command = ["bash", "-ec", f"exec < <(yes)\n{block.replace('8443', port)}"]
        output = tmp_path / "output"
        with output.open("w") as file:
            process = subprocess.Popen(
                command, cwd=tmp_path, env=environment, stdout=file, stderr=file, start_new_session=True
            )
        groups.append(process.pid)
        assert process.wait() == 0, output.read_text()
        return output.read_text()

    yield run
    for group in groups:
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)


def wait_for_event(log, event):
    deadline = time.monotonic() + 240
    while not log.exists() or event not in log.read_text():
        assert time.monotonic() < deadline, log.read_text()
        time.sleep(0.2)


@pytest.mark.slow
@pytest.mark.no_fork
@pytest.mark.timeout(1200)
def test_the_study_gives_a_useful_model(shell, tmp_path):
    write_page_files(next(example for example in EXAMPLES if example.page == "worked-study.md"), tmp_path)
    serve, enrol, submit, approve, finish = read_blocks("sh")
    create, start = serve.splitlines()
    shell(create)
    configure_server(tmp_path / "foedus-server", web=f"127.0.0.1:{reserve_port()}")
    shell(start)
    wait_for_event(tmp_path / "server.log", "server_started")
    shell(enrol)
    shell(submit)
    for site in SITES:
        wait_for_event(tmp_path / f"{site}.log", "study_proposed")
    assert shell(approve).count("approved up to ε = 8") == len(SITES)
    assert "run finished: improved" in shell(finish)
    assert 'aria-label="Calibration"' in (tmp_path / "report.html").read_text()

    run = foedus.connect(tmp_path / "ada").show("heart")
    assert (run.plan["protection"], run.plan["aggregator"]["name"]) == ("committee", "agreement")
    assert all(7.9 < run.privacy_by_site[site].training_epsilon <= 8 for site in SITES)
    task = runpy.run_path(str(tmp_path / "task.py"))
    model = task["build_model"]()
    model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    patients = [patient for site in SITES for patient in task["load_data"](site)[1]]
    features, labels = map(torch.stack, zip(*patients, strict=True))
    assert (model(features).argmax(1) == labels).float().mean() > 0.7  # guessing gives 0.5

    [prediction] = read_blocks("python")
    printed = subprocess.check_output([sys.executable, "-c", prediction], cwd=tmp_path, text=True)
    assert float(printed.removeprefix("risk of heart disease: ")) > 0.5
