"""Suite-wide settings: test tiers, and the same random draws and generated examples on every machine."""

import math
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


@pytest.fixture(scope="session", autouse=True)
def lifted_noise_limit():
    """Let tiny federations in this process train however much noise they have, and yield the real limit.

    A server in another process keeps it, so a plan with too few records needs ``privacy.ignore_noise_limit`` there.
    """
    from foedus.planning import noise_limit

    limit = noise_limit.NOISE_LIMIT
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(noise_limit, "NOISE_LIMIT", math.inf)
        yield limit


@pytest.fixture
def local_trial(monkeypatch, skipped_local_trial):
    """Run local trials in this process."""
    monkeypatch.setattr("foedus.client_sdk.tasks.local_trial.result.FEWEST_UNITS", skipped_local_trial)


@pytest.fixture(scope="session", autouse=True)
def skipped_local_trial():
    """Make every site in this process too small for a local trial, which takes seconds, and yield the real size."""
    from foedus.client_sdk.tasks.local_trial import result

    fewest = result.FEWEST_UNITS
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(result, "FEWEST_UNITS", math.inf)
        yield fewest


@pytest.fixture
def noise_limit(monkeypatch, lifted_noise_limit):
    """Apply the real noise limit in this process."""
    monkeypatch.setattr("foedus.planning.noise_limit.NOISE_LIMIT", lifted_noise_limit)
