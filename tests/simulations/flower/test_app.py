"""The example Flower app matches the accuracy of the foedus server and runs in Flower's own processes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
from foedus.core.ray_start import quiet_ray_start
from foedus.examples.flower import client_app, server_app
from foedus.examples.heart.baseline import evaluate_model, heart_plan
from foedus.models.modelfile import ModelFile
from foedus.simulations.flower import client_app as foedus_client_app
from foedus.simulations.flower.grid import InProcessGrid
from services import reserve_port

APP = Path(server_app.__file__).parent
Command = Callable[..., subprocess.CompletedProcess[str]]


def accuracy_after(rounds: int, app: ClientApp, folder: Path) -> float:
    grid = InProcessGrid(app, 4)
    config = {"rounds": rounds, "model": str(folder / "heart.safetensors")}
    server_app.app(grid, Context(run_id=1, node_id=0, node_config={}, state=RecordDict(), run_config=config))
    return evaluate_model(ModelFile.open(folder / "heart.safetensors").read(), 0).accuracy


def test_four_hospitals_learn(tmp_path: Path) -> None:
    assert accuracy_after(20, client_app.app, tmp_path) > 0.77


def test_they_learn_with_privacy_too(tmp_path: Path) -> None:
    plan = heart_plan("private_plan")
    app = foedus_client_app(
        client_app.task, training=plan.training, privacy=plan.example_privacy, rounds=plan.rounds, seed=plan.seed
    )
    assert accuracy_after(plan.rounds, app, tmp_path) > 0.7  # chance moves it by .01 or so


@pytest.fixture
def flwr(tmp_path: Path) -> Iterator[Command]:
    """Runs ``flwr``, which knows a SuperLink with four simulated nodes by the name "here"."""
    port, binaries = reserve_port(), Path(sys.executable).parent
    (tmp_path / "config.toml").write_text(
        f'[superlink]\ndefault = "here"\n\n[superlink.here]\naddress = "127.0.0.1:{port}"\ninsecure = true\n'
    )
    with quiet_ray_start():  # keeps this test safe even if the app loses its own guard
        environment = dict(os.environ)
    environment |= {
        "PATH": f"{binaries}{os.pathsep}{os.environ['PATH']}",
        "FLWR_HOME": str(tmp_path),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "OMP_NUM_THREADS": "1",
    }

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["flwr", *words], env=environment, capture_output=True, text=True, timeout=240, check=False
        )

    command = ["flower-superlink", "--insecure", "--simulation", "--port", str(port)]
    with (tmp_path / "superlink.log").open("wb") as log:
        link = subprocess.Popen(
            [*command, "--disable-runtime-dependency-installation"], env=environment, stdout=log, stderr=log
        )
    try:
        nodes = ("federation", "simulation-config", "@none/default", "here", "--num-supernodes", "4")
        while run(*nodes).returncode:  # until it listens
            assert link.poll() is None, (tmp_path / "superlink.log").read_text()
        yield run
    finally:
        link.terminate()
        link.wait(60)


def test_flwr_run_trains_it_on_ray(flwr: Command, tmp_path: Path) -> None:
    path = tmp_path / "heart.safetensors"
    ran = flwr("run", str(APP), "here", "--stream", "--run-config", f'rounds=2 model="{path}"')
    assert path.exists(), ran.stdout + ran.stderr
    assert evaluate_model(ModelFile.open(path).read(), 0).auc > 0.8
