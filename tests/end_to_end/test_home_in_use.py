"""A second server cannot use a home directory that is in use, and does not clean up the first server's files."""

from __future__ import annotations

import pytest
from foedus.core.clock import SystemClock
from foedus.errors import StoreError
from foedus.server.commands.init import reissue_operator
from loopback import loopback


async def test_a_second_server_touches_nothing(tmp_path):
    async with loopback(tmp_path) as local:
        scratch = local.fed.blobs.scratch("submitted-by-somebody")
        scratch.write_bytes(b"half of a model")
        update = local.fed.inbox.update("a-run", 1, "a")
        update.parent.mkdir(parents=True)
        update.write_bytes(b"an update")
        with pytest.raises(StoreError, match="another process is using") as caught:
            async with loopback(tmp_path):
                pass
        assert "stop the foedus server" in caught.value.hint
        with pytest.raises(StoreError, match="another process is using"):
            reissue_operator(local.home.folder, SystemClock())
        assert scratch.exists()
        assert update.exists()
    async with loopback(tmp_path):  # the home is free again
        assert not scratch.exists()
    reissue_operator(local.home.folder, SystemClock())
