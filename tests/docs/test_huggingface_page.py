"""The Hugging Face guide's task runs as shown, and the support matrix follows the tests."""

import re
import subprocess
import sys
from pathlib import Path

import foedus
import pytest

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.slow


def test_task_of_the_guide_trains_privately(tmp_path, monkeypatch):
    import datasets

    code = re.findall(r"^```python\n(.*?)^```", (ROOT / "docs/guides/fine-tuning.md").read_text(), re.S | re.M)[0]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    exec(code, namespace := {})  # noqa: S102
    task = namespace["task"]
    initial = task.initial(0)  # before the data exists, as at the operator
    Path("train.csv").write_text("text,label\nChest pain since noon.,urgent\nA repeat prescription.,routine\n")
    Path("test.csv").write_text("text,label\nI cannot breathe.,urgent\n")
    privacy = {"unit": "example", "target_epsilon": 8.0}
    history = foedus.simulate({"site": task}, rounds=1, training={"steps": 1}, privacy=privacy)
    assert (history.model.trainable_D != initial.trainable_D).all()
    assert task.evaluate(history.model).metrics.keys() >= {"loss", "accuracy", "f1", "auc"}


def test_support_matrix_is_current():
    command = [sys.executable, ROOT / "tests/support/support_matrix.py", "--check"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
