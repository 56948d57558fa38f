"""Flower calls ``ray.init`` in the guarded environment. A stub replaces it, so no test here starts Ray."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

ROOT = Path(__file__).resolve().parents[3]
# `flwr run` ends in this call, which imports the app by name.
SIMULATE = """
import os, sys, threading
import ray
from flwr.serverapp import ServerApp
from flwr.simulation.run_simulation import EventType, _run_simulation

def init(**_):
    print(os.path.exists(os.path.expanduser("~/ray_bootstrap_config.yaml")), flush=True)
    os._exit(0)

ray.init = init
server = ServerApp()
server.main()(lambda grid, context: threading.Event().wait())
event = EventType.PYTHON_API_RUN_SIMULATION_LEAVE
_run_simulation(4, event, server_app=server, client_app_attr="client_app:app", app_dir=sys.argv[1])
"""


def is_guarded(app, home):
    environment = os.environ | {"HOME": str(home), "FLWR_TELEMETRY_ENABLED": "0"}
    output = subprocess.check_output([sys.executable, "-c", SIMULATE, app], env=environment, text=True, timeout=120)
    return {"True": True, "False": False}[output.strip()]


def test_example_app_is_guarded(tmp_path):
    assert is_guarded(ROOT / "examples/flower", tmp_path)


def test_lines_from_the_guide_guard_any_app(tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/flower.md").read_text(), re.DOTALL)
    (guard,) = (block for block in blocks if "guard_ray_start" in block)
    app = "from flwr.clientapp import ClientApp\napp = ClientApp()\n"
    (tmp_path / "client_app.py").write_text(app)
    assert not is_guarded(tmp_path, tmp_path)
    (tmp_path / "client_app.py").write_text(guard + app)
    assert is_guarded(tmp_path, tmp_path)
