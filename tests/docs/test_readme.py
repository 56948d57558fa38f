"""The README stays short, and its example trains a model."""

from __future__ import annotations

import re
from pathlib import Path

import torch

README = (Path(__file__).resolve().parents[2] / "README.md").read_text()


def test_readme_is_short():
    assert len(README.split()) <= 900


def test_example_trains_a_model():
    (example,) = re.findall(r"^```python\n(.*?)^```", README, re.DOTALL | re.MULTILINE)
    assert len(example.splitlines()) <= 10
    torch.manual_seed(0)
    names = {}
    exec(example, names)  # noqa: S102
    first, *_, last = names["history"].rounds
    assert last.metrics["loss"] < 0.1 * first.metrics["loss"]
