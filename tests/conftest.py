"""Suite-wide settings: test tiers, and the same random draws and generated examples on every machine."""

import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # other libraries, such as MONAI, import onnxruntime if it is installed
os.environ.setdefault("MPLCONFIGDIR", str(Path(__file__).parents[1] / "build" / "matplotlib"))  # not in ~/.config

# A plugin comes after those that it imports.
pytest_plugins = [
    "services",
    "tiers",
    "forking",
    "on_postgres",
    "overhead",
    "pytester",
    "results",
    "sampling",
    "seeding",
    "selection",
]

if not os.environ.get("TEST_DEPLOY"):
    collect_ignore = ["deploy/live"]  # these need root and take an hour: `make test-deploy`

# A property still fails if all of its inputs are rejected.
settings.register_profile(
    "repeatable",
    derandomize=True,
    deadline=None,
    max_examples=60,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
settings.load_profile("repeatable")


@pytest.fixture
def without_review(monkeypatch):
    """Make a server in this process ask for no review, like a dishonest one. Sites must still refuse."""
    monkeypatch.setattr("foedus.server.studies.proposals.describe_missing_features", lambda *_: "a feature")
