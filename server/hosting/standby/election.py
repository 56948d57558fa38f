"""The wait for the database and for its lease, which ends with the only writing connection."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from typing import Final

from ....core.logs import log_event
from ....errors import ConfigError, DatabaseInUse, DatabaseUnavailable, StoreError
from ...config import ServerConfig, ServerHome
from ...monitoring.service import Service, StartAborted
from ...storage.database import Store, open_backend, open_store
from ..binding import require_binding
from ..rotation import RELOAD_SECONDS, Credentials
from .guard import TermGuard
from .lease import Lease
from .preflight import check_home

log = logging.getLogger(__name__)

POLL_SECONDS: Final = 0.2  # between attempts to take the lease
RECONNECT_SECONDS: Final = 0.5


@asynccontextmanager
async def become_active(credentials: Credentials, service: Service, guard: TermGuard) -> AsyncIterator[Store]:
    """Wait as a standby, and yield the writing store while this server has the lease.

    Raises:
        ConfigError: This server cannot be a standby, or a service refuses credentials that it has just started with
            or that come from the environment.
        SchemaTooNew: A newer version of foedus wrote the database.
        StartAborted: A stop signal ended the wait.
    """
    election = _Election(credentials.home, credentials, service, guard)
    with election.held:
        try:
            store = await asyncio.to_thread(election.run)
        except asyncio.CancelledError:
            service.signalled.set()  # ends the thread
            raise
        try:
            yield store
        except DatabaseUnavailable as error:
            guard.restart(error)


class _Refused(Exception):
    """A service refuses credentials that an edit of a file can correct."""


@dataclass(slots=True)
class _Election:
    """A blocking attempt to become the active server. ``held`` then owns the connections, and hands over on exit."""

    home: ServerHome
    credentials: Credentials
    service: Service
    guard: TermGuard
    held: ExitStack = field(default_factory=ExitStack)
    _reported: str = ""

    @property
    def config(self) -> ServerConfig:
        return self.credentials.config

    def run(self) -> Store:
        check_home(self.home, self.config)
        while not self.service.signalled.is_set():
            try:
                with ExitStack() as stack:
                    store = self._stand_by(stack)
                    self.held.push(stack.pop_all())
                    return store
            except _Refused:
                self._report("credentials_awaited", "waiting for valid credentials")
                self.service.signalled.wait(RELOAD_SECONDS)
            except DatabaseUnavailable as error:
                self._report("database_awaited", "waiting for the database", error)
            except DatabaseInUse as error:
                self._report("database_awaited", "waiting for a command that writes to the database", error)
            self.service.signalled.wait(RECONNECT_SECONDS)
        raise StartAborted

    def _stand_by(self, stack: ExitStack) -> Store:
        self._renew_credentials()
        session = stack.enter_context(closing(open_store(self.home, self.config, read_only=True)))
        session.backend.check_version()
        require_binding(self.home, self.config, session)
        session.backend.check_grants()
        lease = stack.enter_context(closing(Lease(session, self.config.lease_seconds)))
        # After a power cut, this server's own earlier session holds the lease for one more period.
        patience = time.monotonic() + 1.5 * lease.seconds
        while not lease.try_acquire():
            if self.config.storage is None and time.monotonic() > patience:
                raise ConfigError(
                    "another server is active on this database, and a standby needs shared storage",
                    hint="stop this server, or move the files to an object store with 'foedus server migrate'",
                )
            self._report("standby_began", "standby")
            if self.service.signalled.wait(POLL_SECONDS):
                raise StartAborted
        lease.keep(self.guard.restart, self.guard.is_healthy)  # migrations may outlast a period
        self._renew_credentials()
        writer = open_backend(self.home, self.config, serving=True)
        writer.on_lost = self.guard.restart
        store = stack.enter_context(closing(Store(writer)))
        require_binding(self.home, self.config, store)  # a migration may have changed it during the wait
        self.credentials.attach(writer)
        self.guard.watch(lease)
        stack.callback(self.guard.stop)
        log_event(log, "lease_acquired", seconds=lease.seconds)
        return store

    def _renew_credentials(self) -> None:
        """After a wait, take up rotated credentials and test them. The lease is left to others if they are refused."""
        if not self._reported:
            return
        self.credentials.reload()
        refused = self.credentials.find_refused()
        for key, error in refused.items():
            if self.credentials.is_from_environment(key):
                raise ConfigError(
                    str(error), hint=f"restart the server with the new {key} credentials in its variables"
                )
        if refused:
            raise _Refused

    def _report(self, event: str, status: str, error: StoreError | None = None) -> None:
        if status != self._reported:
            self._reported = status
            log_event(log, event, logging.INFO if error is None else logging.WARNING, error)
            self.service.notifier.ready(status)  # or systemd would end the wait after TimeoutStartSec
