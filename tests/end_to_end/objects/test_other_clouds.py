"""A federation on Azure Blob Storage and on Google Cloud Storage, both imitated on loopback."""

from contextlib import ExitStack

import numpy as np
import pytest
from loopback import plan
from lost_disks import SIZE, Deployment
from object_gateway import GoogleGateway
from services import Azurite, SeaweedFS
from stub_calls import delete, extend

pytestmark = pytest.mark.slow


@pytest.fixture(params=["azure", "google"])
def url(request, tmp_path):
    with ExitStack() as stack:
        if request.param == "azure":
            service = stack.enter_context(Azurite())
        else:
            backing = stack.enter_context(SeaweedFS(authenticates=False))
            service = stack.enter_context(GoogleGateway(backing, tmp_path / "key.json"))
        yield service.create_prefix()


async def test_run_continues_from_the_store_alone(tmp_path, database_url, url):
    async with Deployment(tmp_path, database_url, url) as deployed:
        await deployed.connect([1, 3])
        run = await deployed.submit(plan(rounds=2))
        await deployed.finish(run)
        await deployed.replace_server()
        await extend(deployed.local.operator(), run, 1)
        await deployed.finish(run)
        await deployed.replace_server()
        # Each of the three rounds adds the mean of the sites' slopes.
        np.testing.assert_allclose((await deployed.fetch(run)).trainable_D, np.linspace(0, 6, SIZE), atol=1e-5)
        await delete(deployed.local.operator(), run)
        await deployed.until(lambda: not deployed.files.client.list("objects"))
