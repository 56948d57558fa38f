"""A site: one home folder, one line to the server, until it is told to stop."""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..core.clock import SystemClock
from ..core.configuration import load
from ..core.files import write
from ..core.logs import log_event
from ..errors import StoreError
from .config import SiteConfig
from .home import SiteHome
from .loading import InstalledTask, load_tasks
from .policy import Policy
from .rounds.budget import PrivacyBudgets, open_ledger
from .secagg.store import SecAggStore
from .session import ServerConnection
from .storage.outbox import Outbox

log = logging.getLogger(__name__)

STATUS_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Site:
    """A site that has joined a federation.

    ``Site.from_home("st-anna").run()`` is what ``foedus site up`` does.
    """

    home: SiteHome
    config: SiteConfig
    tasks: dict[str, InstalledTask]

    @staticmethod
    def from_home(folder: str | Path) -> Site:
        """Read ``site.toml`` and ``policy.toml`` and import the tasks.

        Raises:
            ConfigError: a file is missing or malformed, or a task cannot be loaded.
        """
        home = SiteHome(Path(folder))
        home.credentials()
        config = load(SiteConfig, home.config)
        load(Policy, home.policy)
        home.create()
        return Site(home, config, load_tasks(config.tasks, home.path, config.cluster))

    def run(self) -> None:
        """Take part until SIGTERM or SIGINT; what is under way is taken up again by the next run.

        What a gossip run would miss other sites take over before; a second signal ends the wait.

        Raises:
            StoreError: another process runs this site, or its disk fails.
            VersionMismatch, CertificateExpired, AccessDenied: the server will not have this site.
        """
        asyncio.run(self._until_signalled())

    async def serve(self) -> None:
        """Take part until cancelled; for programs with an event loop of their own.

        This may last ``drain_seconds`` longer, for what other sites take over, unless it is cancelled once more.
        """
        outbox = Outbox.open(self.home.outbox, SystemClock())
        sums = SecAggStore.open(self.home.sums)
        accounts = PrivacyBudgets(self.home, self.config.federation, open_ledger(self.home, self.config.ledger))
        line = ServerConnection(
            self.config.name,
            self.config.server,
            self.home,
            self.tasks,
            outbox,
            sums,
            accounts,
            self.config.records,
            self.config.peers,
        )
        reporter, serving = asyncio.create_task(self._report(line)), asyncio.create_task(line.serve())
        try:
            await serve_and_drain(serving, line.leave, self.config.drain_seconds)
        finally:
            reporter.cancel()
            # What ended the site is the error to be seen, not that this could not be told as well.
            with suppress(StoreError):
                self._write_status(line, running=False)
            sums.close()
            outbox.close()

    async def _until_signalled(self) -> None:
        serving = asyncio.create_task(self.serve())
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
        await asyncio.wait([serving])
        # Only a cancellation that a signal asked for is a good end.
        if not (serving.cancelled() and serving.cancelling()):
            serving.result()

    async def _report(self, line: ServerConnection) -> None:
        told = False
        while True:
            try:
                self._write_status(line, running=True)
                told = False
            except StoreError as error:
                if not told:
                    log_event(log, "status_not_written", logging.WARNING, reason=str(error))
                told = True
            await asyncio.sleep(STATUS_SECONDS)

    def _write_status(self, line: ServerConnection, *, running: bool) -> None:
        status: dict[str, Any] = {
            "unix_seconds": time.time(),
            "running": running,
            "connected": line.connected.is_set(),
            "working_on": str(line.worker.current) if line.worker.current else None,
            "progress": line.worker.progress,
            "waiting_updates": len(line.outbox.pending()),
            "last_rejected": line.worker.last_rejected or None,
        }
        write(self.home.status, json.dumps(status), durable=False)


async def serve_and_drain(serving: asyncio.Task[None], leave: Callable[[], Awaitable[None]], seconds: float) -> None:
    """Wait for what serves; when cancelled, let it ``leave`` for so long at most, and cancel it then."""
    try:
        await asyncio.wait({serving})
        serving.result()
    except asyncio.CancelledError:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await leave()
        raise
    finally:
        serving.cancel()
        await asyncio.wait({serving})
