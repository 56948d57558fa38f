"""Cluster test fixture that preloads torch for ranks launched from the test process.

Clients that run in separate processes import torch themselves.
"""

import subprocess
from types import SimpleNamespace

import pytest
from cluster_launching import start_program
from foedus.client_sdk.cluster.elastic import processes


@pytest.fixture(autouse=True)
def _preloaded_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    preloaded = SimpleNamespace(Popen=start_program, DEVNULL=subprocess.DEVNULL)
    monkeypatch.setattr(processes, "subprocess", preloaded)
