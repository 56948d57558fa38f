"""The README stays short, and its example trains a model."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

README = (Path(__file__).resolve().parents[2] / "README.md").read_text()


def test_readme_is_short():
    assert len(README.replace("|", " ").split()) <= 900  # the borders of a table are not words


@pytest.mark.slow
def test_example_trains_a_private_model(caplog):
    (example,) = re.findall(r"^```python\n(.*?)^```", README, re.DOTALL | re.MULTILINE)
    assert len(example.splitlines()) <= 25
    torch.manual_seed(0)
    names = {}
    exec(example, names)  # noqa: S102
    history = names["history"]
    assert history.rounds[-1].metrics["loss"] < 0.3  # guessing gives 0.69
    assert history.spec.plan.protection == "committee"
    assert 7.9 < history.privacy_loss.epsilon <= 8
    assert "dp_sgd_slow_passes" not in [record.msg for record in caplog.records]
