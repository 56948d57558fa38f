"""The example notebook runs in a real kernel, and interrupting the kernel does not harm a run."""

import os
import signal
import time
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from nbformat.v4 import new_code_cell

pytestmark = pytest.mark.slow

NOTEBOOK = Path(__file__).resolve().parents[2] / "docs" / "guides" / "python-api.ipynb"
CHECKS = """
import asyncio
from foedus.simulations.virtual.fleet import INSTANT_FLEET

assert asyncio.get_running_loop()
assert run.plan["protection"] == "masks"
assert torch.allclose(model.weight, torch.tensor([[1.0, -2.0, 0.5]]), atol=0.05)
assert abs(run.frame().loss[:3] - history.frame().loss).max() < 0.1
assert foedus.simulate(task, plan, sites=3, fleet=INSTANT_FLEET).curve("loss") == history.curve("loss")
run = client.pause(client.extend(run, rounds=20))
"""
INTERRUPTED = [
    "client.wait(run)",
    "for event in client.watch(run): pass",
    "await asyncio.sleep(0); client.wait(run)",  # the kernel handles SIGINT differently in a cell that awaits
]
AFTERWARDS = """
assert [site.connected for site in client.sites()] == [True] * 3
assert client.wait(client.resume(run)).round == 25
"""


def test_notebook_runs_and_an_interrupt_ends_only_the_wait(tmp_path, monkeypatch):
    for variable in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    *cells, closing = notebook.cells
    waits = [new_code_cell(f"print('waiting', flush=True)\n{source}") for source in INTERRUPTED]
    for cell in waits:
        cell.metadata["tags"] = ["raises-exception"]
    notebook.cells = [*cells, new_code_cell(CHECKS), *waits, new_code_cell(AFTERWARDS), closing]

    class InterruptingClient(NotebookClient):
        def process_message(self, message, cell, index):
            if message["content"].get("text", "").startswith("waiting"):
                time.sleep(1)  # an earlier interrupt passes too, but would not reach the wait
                os.killpg(self.km.provisioner.pgid, signal.SIGINT)  # as Jupyter does
            return super().process_message(message, cell, index)

    InterruptingClient(notebook, timeout=200, resources={"metadata": {"path": str(tmp_path)}}).execute()
    assert [cell.outputs[-1].ename for cell in waits] == ["KeyboardInterrupt"] * len(waits)
    errors = [output["text"] for cell in cells for output in cell.get("outputs", ()) if output.get("name") == "stderr"]
    assert len(errors) == 1, errors
    assert errors[0].startswith("Secure aggregation may run with only 3 sites")  # logged by the simulation
    assert len((tmp_path / "metrics.csv").read_text().splitlines()) == 6
