"""The local end of a tunnel: a Unix socket that carries each of gRPC's connections as one WebSocket."""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from ...core.files import storage_errors
from ...errors import ConnectionFailed
from ...protos.address import TUNNEL_FOLDER_PREFIX
from .pipe import CHUNK_BYTES, pipe, run_in_background
from .route import HopFailed, open_websocket


class _LocalEnd:
    """A socket for one ``wss://`` address, in a folder that only this user can enter. It lasts as long as the process.

    Attributes:
        failure: Why the latest WebSocket did not open. gRPC sees only that its connection has closed.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.failure: ConnectionFailed | None = None
        self._connections: set[asyncio.Task[None]] = set()  # the event loop holds only weak references
        with storage_errors("creating the tunnel's socket in the temporary folder (TMPDIR)"):
            self._folder = TemporaryDirectory(prefix=TUNNEL_FOLDER_PREFIX, ignore_cleanup_errors=True)
            self.path = Path(self._folder.name) / "socket"
            run_in_background(asyncio.start_unix_server(self._accept, self.path, limit=CHUNK_BYTES)).result()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._carry(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            try:
                websocket = await open_websocket(self.address)
            except HopFailed as failed:
                self.failure = failed.error
                return
            self.failure = None
            await pipe(websocket, reader, writer)
        await websocket.close()


_lock = threading.Lock()
_ends: dict[tuple[int, str], _LocalEnd] = {}  # by process and address


def open_local_end(address: str) -> Path:
    """Return the Unix socket that leads to the server at a ``wss://`` address. Raise StoreError if none can be made."""
    key = os.getpid(), address
    with _lock:
        if key not in _ends or not _ends[key].path.exists():  # temporary files may have been cleaned up
            _ends[key] = _LocalEnd(address)
        return _ends[key].path


def find_failure(details: str) -> ConnectionFailed | None:
    """Return why the tunnel whose socket the details of a gRPC error name did not open, or None if it did."""
    with _lock:
        failure = next((end.failure for end in _ends.values() if end.path.parent.name in details), None)
    return failure and type(failure)(str(failure), hint=failure.hint)
