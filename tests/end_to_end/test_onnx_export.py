"""A model that real processes trained with DP-SGD is exported to ONNX by a site, and by an operator without data."""

import json
import subprocess
import sys

import numpy as np
import pytest
import safetensors.numpy
from foedus.client_sdk.tasks.entry import load_task
from foedus.simulations.local import LocalFederation

onnxruntime = pytest.importorskip("onnxruntime")
pytestmark = pytest.mark.slow

TASK = """
import foedus, numpy as np, torch
from foedus.client_sdk.losses import ClassificationLoss
from torch import nn

def make(path):
    def read():
        x = torch.from_numpy(np.load(path))
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

    def build():
        return nn.Sequential(nn.Linear(13, 16), nn.Dropout(0.2), nn.ReLU(), nn.Linear(16, 2))

    return foedus.TorchTask(name="risk", model=build, loss=ClassificationLoss(), train_data=read)
"""
PLAN = {
    "name": "risk",
    "task": "risk",
    "rounds": 2,
    "training": {"steps": 10, "batch_size": 32, "learning_rate": 0.5},
    "privacy": {"unit": "example", "target_epsilon": 8.0},
}


def test_a_private_model_gives_the_same_outputs_in_onnxruntime(tmp_path):
    def run(*arguments):
        command = [sys.executable, "-m", "foedus", *map(str, arguments)]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    rng, entry, data = np.random.default_rng(0), f"{tmp_path}/task.py:make", tmp_path / "records.npy"
    (tmp_path / "task.py").write_text(TASK)
    np.save(data, rng.standard_normal((400, 13), np.float32))
    with LocalFederation(tmp_path / "federation", approves=True) as federation:
        federation.start_server()
        home = federation.add_site("only", entry, {"path": str(data)})
        federation.start_site("only")
        submitted = federation.client.submit(PLAN, load_task(entry, {"path": str(data)}, tmp_path))
        status = federation.wait(submitted.id, seconds=240)
        assert (status.state, status.reason) == ("finished", "")
        assert 0 < status.privacy_by_site["only"].training_epsilon <= 8
        by_site = run("site", "model", "--home", home.path, "--export", "site", "--onnx")
        assert by_site.returncode == 0, by_site.stderr
        assert "input: float32[batch,13]" in by_site.stdout
        federation.fetch(submitted.id, "last", tmp_path / "last.safetensors")
    data.unlink()
    export = ("task", "export", entry, "last.safetensors", "operator", "--with", f"path={data}", "--onnx", "--json")
    by_operator = run(*export, "--input", "input=float32[batch,13]")
    assert (by_operator.returncode, by_operator.stderr) == (0, "")
    assert json.loads(by_operator.stdout)["data"]["files"] == ["README.md", "model.onnx", "onnx.json"]
    assert "this run alone: training records: ε = " in (tmp_path / "site/README.md").read_text()
    assert (tmp_path / "site/model.onnx").read_bytes() == (tmp_path / "operator/model.onnx").read_bytes()

    weights, x = safetensors.numpy.load_file(tmp_path / "last.safetensors"), rng.standard_normal((500, 13), np.float32)
    expected = np.maximum(x @ weights["0.weight"].T + weights["0.bias"], 0) @ weights["3.weight"].T + weights["3.bias"]
    [logits] = onnxruntime.InferenceSession(tmp_path / "operator/model.onnx").run(None, {"input": x})
    np.testing.assert_allclose(logits, expected, atol=1e-5)
    assert np.mean(logits.argmax(axis=1) == (x[:, 0] > 0)) > 0.7
