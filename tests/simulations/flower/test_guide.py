"""The Python examples in docs/guides/flower.md run in order, with the example client as ``my_app``."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

from foedus.examples.porting import flower_client
from tiny_task import make_task

PAGE = Path(__file__).resolve().parents[3] / "docs" / "guides" / "flower.md"


@pytest.mark.slow
def test_examples_train_the_client(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text('name = "study"\nprotection = "none"')
    monkeypatch.setitem(sys.modules, "my_app.client_app", flower_client)
    monkeypatch.setitem(sys.modules, "my_app.task", SimpleNamespace(Net=flower_client.build_model))
    names = {"torch_task": make_task()}
    for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL):
        exec(block, names)  # noqa: S102  (our own page)
    assert names["history"].rounds[-1].metrics["accuracy"] > 0.7
    assert names["plan"].is_tuned
