"""Cluster test fixture that preloads torch for ranks launched from the test process.

Clients that run in separate processes import torch themselves.
"""

import subprocess
from types import SimpleNamespace

import pytest
from cluster_launching import start_keeper
from foedus.core.supervision import process_tree


@pytest.fixture(autouse=True)
def _preloaded_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    preloaded = SimpleNamespace(
        Popen=start_keeper, DEVNULL=subprocess.DEVNULL, TimeoutExpired=subprocess.TimeoutExpired
    )
    monkeypatch.setattr(process_tree, "subprocess", preloaded)
