"""State files that live in an object store, with the local folder as their cache.

Three rules make this safe across crashes and takeovers:

- An object is complete before the commit that records it.
- A key is never reused, so an object never changes.
- An object is deleted only once the removal of its catalog entry is durable. A server that has lost its database can
  commit no removal, and so deletes nothing that its successor needs.

The server's committee locks are recorded before it reveals anything, so no two servers compute one stage on different
inputs. Members' outputs are not stored, because an interrupted job is repeated.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import secrets
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Set
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from ....core.clock import Clock
from ....core.files import private_folder, storage_errors
from ....core.logs import log_event
from ....errors import Corrupt, StorageUnavailable
from .bulk import BLOBS
from .catalog import Catalog, Entry, InlineFile
from .client import ObjectClient, StoredObject
from .files import StateFiles
from .outages import Retrier

log = logging.getLogger(__name__)
T = TypeVar("T")
MAX_REQUESTS = 8
IDLE_SECONDS = 5.0  # a thread without work ends after this long


class MirroredFiles(StateFiles):
    """See ``StateFiles``. Use it on the event loop; its requests run in threads.

    Attributes:
        entries: The catalog, by name.
        garbage: Keys that nothing refers to, even after a crash.
        wakeup: Set when ``garbage`` has grown.
    """

    is_cache = True

    def __init__(self, state: Path, client: ObjectClient, catalog: Catalog, clock: Clock) -> None:
        super().__init__(catalog.store.after_flush)
        self.client, self.retrier, self.threads = client, Retrier(clock), RequestThreads()
        self.keys, self.entries = catalog.start_generation(), catalog.read()
        self.garbage, self.wakeup = set[str](), asyncio.Event()
        self._state, self._catalog = state, catalog
        self._unrecorded: set[str] = set()  # keys that may yet be recorded
        self._lost: set[str] = set()  # keys whose objects were found damaged or missing
        self._downloads: dict[str, asyncio.Task[Corrupt | None]] = {}  # by key
        self._users, self._last_used = Counter[Path](), dict[Path, float]()

    def adapt_clock(self, clock: Clock) -> Clock:  # noqa: ARG002  (it wraps the clock given at the start)
        return self.retrier.clock

    def holds(self, path: Path) -> bool:
        return self._name(path) in self.entries

    def has_digest(self, path: Path, sha256: str) -> bool:
        entry = self.entries.get(self._name(path))
        return entry is not None and entry.sha256 == sha256

    def find(self, path: Path) -> StoredObject | None:
        """Return the object that holds a file, if any. Any thread may call this."""
        entry = self.entries.get(self._name(path))
        return entry if isinstance(entry, StoredObject) else None

    def measure(self, paths: Iterable[Path]) -> dict[Path, int]:
        return {path: entry.num_bytes for path in paths if (entry := self.entries.get(self._name(path)))}

    def list_remote(self, folder: Path) -> list[Path]:
        prefix = f"{self._name(folder)}/"
        return [self._state / name for name in self.entries if name.startswith(prefix)]

    @asynccontextmanager
    async def stage(self, source: Path, path: Path, sha256: str) -> AsyncIterator[Callable[[], None]]:
        if self._is_stored(path, sha256):
            yield lambda: None
            return
        tried: list[str] = []

        async def put() -> StoredObject:
            tried.append(self.keys.take())  # a request that timed out may still take effect
            self._unrecorded.add(tried[-1])
            return await self.threads.run(partial(self.client.put, tried[-1], source, sha256, len(tried) - 1))

        def record() -> None:
            if not self._is_stored(path, sha256):
                tried.remove(stored.key)  # a commit that reports an error may have taken effect, so the key then stays
                self._record(path, stored)
                self._unrecorded.remove(stored.key)

        try:
            stored = await self.retrier.run(put)
            yield record
        finally:
            self._unrecorded.difference_update(tried)
            self._discard(set(tried))

    def save_small(self, path: Path) -> None:
        with storage_errors(f"reading {path}"):
            content = path.read_bytes()
        self._record(path, InlineFile(content))

    async def fetch(self, paths: Iterable[Path], *, patient: bool = True) -> dict[Path, Corrupt]:
        downloads = {}
        for path in paths:
            if (stored := self.find(path)) is not None and not path.is_file():
                if stored.key not in self._downloads:  # it outlives a caller that gives up, for the next one
                    self._downloads[stored.key] = task = asyncio.create_task(self._download(path, stored))
                    task.add_done_callback(partial(self._finish_download, stored.key))
                downloads[path] = self._downloads[stored.key]
        if not downloads:
            return {}
        done = asyncio.ensure_future(asyncio.wait(downloads.values()))
        waits: list[asyncio.Future[object]] = [done]  # type: ignore[list-item]
        if not patient:
            waits.append(asyncio.ensure_future(self.retrier.failing.wait()))
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            if not done.done():
                raise StorageUnavailable(f"the object store {self.client.location} is unavailable")
        finally:
            for each in waits:
                each.cancel()
        return {path: error for path, task in downloads.items() if (error := task.result())}

    @contextmanager
    def keep_cached(self, paths: Iterable[Path]) -> Iterator[None]:
        used = Counter(paths)
        self._users += used
        try:
            yield
        finally:
            self._users -= used
            self._last_used |= dict.fromkeys(filter(self.holds, used), time.monotonic())

    def describe_outage(self) -> str:
        outage = self.retrier.outage  # the metrics thread reads it too
        return f"waiting for the object store: {outage.error}" if outage else ""

    def release(self, paths: Iterable[Path]) -> None:
        released = {self._name(path): path for path in paths if self.holds(path)}
        if released:
            self._catalog.remove(released)
            self._retire([self.entries.pop(name) for name in released])
            for path in released.values():
                self._last_used.pop(path, None)

    def evict(self, max_bytes: int, idle_seconds: float) -> None:
        """Delete the least recently used local blobs that nothing needs, until at most ``max_bytes`` of them remain."""
        sizes = self.measure((self._state / BLOBS).iterdir())
        if self.list_needed is None or sum(sizes.values()) <= max_bytes:
            return
        needed, now = self.list_needed(), time.monotonic()
        spare = {path: self._last_used.get(path, -idle_seconds) for path in sizes if path.name not in needed}
        excess = sum(sizes[path] for path in spare) - max_bytes
        for path in sorted(spare, key=spare.__getitem__):
            stored = self.find(path)
            is_only_copy = stored is None or stored.key in self._lost
            if excess > 0 and now - spare[path] >= idle_seconds and path not in self._users and not is_only_copy:
                path.unlink(missing_ok=True)
                excess -= sizes[path]

    def reconcile(self, expected: Set[str], listed: Set[str]) -> None:
        """Collect the orphans among ``listed`` keys, and report the keys, ``expected`` beforehand, that it lacks."""
        recorded = self.list_keys()
        orphans = {key for key in listed - recorded - self._unrecorded if self.keys.may_collect(key)}
        self.after_flush(partial(self._discard, orphans))
        if missing := (expected & recorded) - listed - self._lost:
            self._lost |= missing
            first = self.client.describe(min(missing))
            log_event(log, "objects_missing", logging.ERROR, count=len(missing), first=first)

    def list_keys(self) -> set[str]:
        """Return the keys in the catalog."""
        return {entry.key for entry in self.entries.values() if isinstance(entry, StoredObject)}

    async def close(self) -> None:
        """Abandon the downloads in progress."""
        for task in (tasks := list(self._downloads.values())):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _name(self, path: Path) -> str:
        return str(path).removeprefix(f"{self._state}/")

    def _is_stored(self, path: Path, sha256: str) -> bool:
        stored = self.find(path)
        return stored is not None and stored.sha256 == sha256 and stored.key not in self._lost

    def _record(self, path: Path, entry: Entry) -> None:
        name = self._name(path)
        self._catalog.record({name: entry})
        replaced, self.entries[name] = self.entries.get(name), entry
        self._retire([replaced])

    def _retire(self, entries: Iterable[Entry | None]) -> None:
        if keys := {entry.key for entry in entries if isinstance(entry, StoredObject)}:
            self._lost -= keys
            self.after_flush(partial(self._discard, keys))

    def _discard(self, keys: Set[str]) -> None:
        if keys:
            self.garbage |= keys
            self.wakeup.set()

    async def _download(self, path: Path, stored: StoredObject) -> Corrupt | None:
        # The file may be replaced or released meanwhile, so it gets its name on the loop, after another look.
        temporary = self._state / BLOBS / f".download-{secrets.token_hex(6)}"

        async def get() -> None:
            if self.find(path) == stored:
                await self.threads.run(
                    partial(self.client.get, stored, temporary), undo=partial(temporary.unlink, missing_ok=True)
                )

        try:
            await self.retrier.run(get)
            if self.find(path) == stored:
                private_folder(path.parent)
                with storage_errors(f"writing {path}"):
                    os.replace(temporary, path)
                self._lost.discard(stored.key)
                self._last_used[path] = time.monotonic()
        except Corrupt as error:
            if self.find(path) == stored:
                self._lost.add(stored.key)
                failure = Corrupt(f"cannot fetch {self._name(path)}: {error}", hint=error.hint)
                log_event(log, "object_lost", logging.ERROR, cause=str(failure), hint=error.hint)
                return failure
        finally:
            with suppress(OSError):
                temporary.unlink()
        return None

    def _finish_download(self, key: str, task: asyncio.Task[Corrupt | None]) -> None:
        del self._downloads[key]
        if not task.cancelled():
            task.exception()  # it may have no caller left


class RequestThreads:
    """Runs a bounded number of requests at a time, in daemon threads.

    The loop's default executor would let a store that hangs block all hashing and aggregation, and any executor would
    let it delay the exit of the process.
    """

    def __init__(self) -> None:
        self._slots, self._idle = asyncio.Semaphore(MAX_REQUESTS), threading.Semaphore(0)
        self._queue: SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = SimpleQueue()

    async def run(self, request: Callable[[], T], undo: Callable[[], object] | None = None) -> T:
        """Return ``request()``. If the call is cancelled, the request runs to its end, and ``undo`` follows it."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()
        async with self._slots:
            if not self._idle.acquire(blocking=False):
                threading.Thread(target=self._work, name="objects", daemon=True).start()
            self._queue.put((partial(contextvars.copy_context().run, request), future))
            try:
                return await asyncio.wrap_future(future)
            except asyncio.CancelledError:
                if undo is not None:
                    future.add_done_callback(lambda _: undo())
                raise

    def _work(self) -> None:
        while True:
            try:
                request, future = self._queue.get(timeout=IDLE_SECONDS)
            except Empty:
                if self._idle.acquire(blocking=False):  # otherwise a request for this thread is on its way
                    return
                continue
            try:
                future.set_result(request())
            except BaseException as error:  # noqa: BLE001  (raised by the caller)
                future.set_exception(error)
            self._idle.release()
