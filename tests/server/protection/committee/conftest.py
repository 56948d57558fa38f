import pytest
from committee_federation import Consortium


@pytest.fixture
async def world(tmp_path):
    async with Consortium(tmp_path) as made:
        yield made
