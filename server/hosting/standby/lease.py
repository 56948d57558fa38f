"""The lease that makes one of a database's servers the active one.

The lease is an advisory lock of a session that PostgreSQL itself ends once it has been idle for ``seconds``. A server
that is killed loses it at once, and one that is frozen or cut off loses it by the database's clock. The lease only
decides who may evict the previous writer: fencing rests on the lock that every writing session holds, so a
transaction of the old server commits before the new one reads anything, or never.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from ....errors import DatabaseUnavailable, StoreError
from ...storage.database import Store

LEASE_LOCK: Final = (0x666F6564, 2)  # key of the advisory lock
RENEWALS: Final = 8  # per lease period
MARGIN: Final = 0.1  # the fraction of a period by which the holder gives up before the database ends its session
# A pooler may append the client's address to the application_name.
_EVICT: Final = """
    SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND CAST(classid AS bigint) = $1 AND CAST(objid AS bigint) = $2 AND objsubid = 2
        AND datname = current_database() AND starts_with(application_name, $3)
"""


def read_clock() -> float:
    """Return monotonic seconds that, where the system allows it, include the time for which it was suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Lease:
    """A claim on the lease, through a session that serves nothing else. A lost one raises DatabaseUnavailable."""

    def __init__(self, session: Store, seconds: float) -> None:
        self.seconds, self._session = seconds, session
        self._expires = 0.0
        self._released = threading.Event()
        self._renewer: threading.Thread | None = None
        session.query("SELECT set_config('idle_session_timeout', $1, false)", f"{round(1000 * seconds)}ms")

    @property
    def is_held(self) -> bool:
        """Whether the last renewal is recent enough that no other server can hold the lease. This makes no call."""
        return read_clock() < self._expires

    def try_acquire(self) -> bool:
        """Take the lease if it is free, and then end the session of any server that still holds the writer's lock."""
        from ...storage.database.postgres import SERVER_NAME, WRITER_LOCK  # imports psycopg

        if not self._extend(f"SELECT pg_try_advisory_lock{LEASE_LOCK}"):
            return False
        self._session.query(_EVICT, *WRITER_LOCK, SERVER_NAME)  # a command, such as a migration, is left alone
        return True

    def keep(self, on_lost: Callable[[StoreError], object], is_healthy: Callable[[], bool]) -> None:
        """Renew the lease in a thread, so that a busy event loop does not cost it. That thread calls ``on_lost``."""

        def renew() -> None:
            try:
                while not self._released.wait(self.seconds / RENEWALS):
                    if not is_healthy():
                        raise DatabaseUnavailable("the server gave up its lease because its event loop is stuck")
                    self._extend("SELECT true")
            except StoreError as error:
                self._expires = 0.0
                if not self._released.is_set():
                    on_lost(error)

        self._renewer = threading.Thread(target=renew, name="lease", daemon=True)
        self._renewer.start()

    def close(self) -> None:
        """Stop renewing the lease. Closing the session then releases it."""
        self._released.set()
        if self._renewer is not None:
            self._renewer.join()

    def _extend(self, sql: str) -> bool:
        sent = read_clock()  # the database starts its idle timer later than this
        if succeeded := bool(self._session.query(sql)[0][0]):
            self._expires = sent + (1 - MARGIN) * self.seconds
        return succeeded
