"""The local end of a tunnel: a Unix socket that carries each of gRPC's connections as one WebSocket."""

from __future__ import annotations

import asyncio
import atexit
import os
import shutil
import tempfile
import threading
from contextlib import closing
from pathlib import Path

from ...errors import ConnectionFailed, ServerUnreachable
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
        self._server: asyncio.Server | None = None
        try:
            folder = tempfile.mkdtemp(prefix=TUNNEL_FOLDER_PREFIX)
            atexit.register(_remove_folder, folder, os.getpid())
            self.path = Path(folder) / "socket"
            self._server = run_in_background(
                asyncio.start_unix_server(self._accept, self.path, limit=CHUNK_BYTES)
            ).result()
        except OSError as error:  # calls fail as if the address were unreachable, so a client tries its others
            self.path = Path(os.devnull) / TUNNEL_FOLDER_PREFIX / "socket"
            message = f"the socket for {address} cannot be created in the temporary folder: {error.strerror or error}"
            self.failure = ServerUnreachable(message, hint="set TMPDIR to a writable folder with a short path")

    def close(self) -> None:
        """Accept no further connections."""
        if self._server is not None:
            self._server.get_loop().call_soon_threadsafe(self._server.close)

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


def _remove_folder(folder: str, owner: int) -> None:
    if os.getpid() == owner:  # a forked child also runs this when it exits
        shutil.rmtree(folder, ignore_errors=True)


_lock = threading.Lock()
_ends: dict[tuple[int, str], _LocalEnd] = {}  # by process and address


def open_local_end(address: str) -> Path:
    """Return the Unix socket that leads to the server at a ``wss://`` address."""
    key = os.getpid(), address
    with _lock:
        if key in _ends and not _ends[key].path.exists():  # temporary files may have been cleaned up
            _ends.pop(key).close()
        if key not in _ends:
            _ends[key] = _LocalEnd(address)
        return _ends[key].path


def find_failure(details: str) -> ConnectionFailed | None:
    """Return why the tunnel whose socket the details of a gRPC error name did not open, or None if it did."""
    with _lock:
        failure = next((end.failure for end in _ends.values() if str(end.path) in details), None)
    return failure and type(failure)(str(failure), hint=failure.hint)
