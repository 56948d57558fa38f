"""Services that end with each module, since its tests may stop them and no process may outlive it."""

import pytest
from services import Postgres, SeaweedFS


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture(scope="module")
def seaweedfs():
    with SeaweedFS() as server:
        yield server
