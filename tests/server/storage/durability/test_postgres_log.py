"""Group commit on a real PostgreSQL: crashes, lost sessions and synchronous replication."""

import asyncio
import itertools
import os
import signal
from contextlib import asynccontextmanager, closing, suppress

import pytest
from foedus.errors import DatabaseUnavailable
from foedus.server.storage.database import Store
from foedus.server.storage.database.postgres import PostgresBackend
from foedus.server.storage.durability import group_commit
from held_sync import until
from services import Postgres

pytestmark = pytest.mark.slow

WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def server():
    with Postgres("wal_writer_delay=10s", "autovacuum=off") as server:
        yield server


@pytest.fixture
def url(server, monkeypatch):
    monkeypatch.setattr(group_commit, "IDLE_SYNC_SECONDS", 3600)
    url = server.create_database()
    with closing(Store(PostgresBackend(url))) as store, store.transaction("creating a table") as db:
        db.execute("CREATE TABLE notes (number BIGINT PRIMARY KEY)")
    return url


@asynccontextmanager
async def grouped(url, *, fails):
    failures = []
    with closing(Store(PostgresBackend(url))) as store, suppress(*[DatabaseUnavailable] * fails):
        async with store.group_commit(failures.append):
            yield store
    assert len(failures) == fails


def commit(store, number):
    with store.transaction("noting") as db:
        db.execute("INSERT INTO notes VALUES ($1)", (number,))


def read_numbers(url):
    with closing(Store(PostgresBackend(url, read_only=True))) as store:
        return [number for (number,) in store.query("SELECT number FROM notes ORDER BY number")]


@pytest.mark.parametrize("setting", ["on", "off"])
async def test_crash_loses_no_flushed_commit_and_fails_the_next_flush(server, url, setting):
    server.execute(f"ALTER DATABASE {url.rpartition('/')[2]} SET synchronous_commit = {setting}")
    ((wal_writer,),) = server.execute("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
    async with grouped(url, fails=True) as store:
        await until(lambda: server.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'"))
        os.kill(wal_writer, signal.SIGSTOP)  # so that only the barrier writes the WAL
        try:
            for number in range(20):
                commit(store, number)
            await store.flush()
            commit(store, 20)
        finally:
            os.kill(wal_writer, signal.SIGKILL)
        server.restart("immediate")
        for _ in range(2):
            with pytest.raises(DatabaseUnavailable, match="did not confirm"):
                await store.flush()
    assert read_numbers(url) == list(range(20))


async def test_flush_fails_once_the_writing_session_is_gone(server, url):
    async with grouped(url, fails=True) as store:
        commit(store, 1)
        server.execute(f"SELECT pg_terminate_backend({store.query('SELECT pg_backend_pid()')[0][0]}, 60000)")
        with pytest.raises(DatabaseUnavailable, match="session that made them has ended"):
            await store.flush()


async def test_commits_are_synchronous_again_afterwards(url):
    with closing(Store(PostgresBackend(url))) as store:
        async with store.group_commit(pytest.fail):
            assert store.query("SHOW synchronous_commit")[0][0] == "off"
        assert store.query("SHOW synchronous_commit")[0][0] == "on"


@pytest.mark.parametrize("cancelled", [False, True])
async def test_flush_waits_for_a_synchronous_replica(server, url, cancelled):
    def require_replica(name):
        server.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        server.execute("SELECT pg_reload_conf()")

    async def flush_forever(store):  # the setting takes effect a little later
        for number in itertools.count():
            commit(store, number)
            await store.flush()
            if waiting:
                return

    waiting = []
    async with grouped(url, fails=cancelled) as store:
        require_replica("absent")
        try:
            flushing = asyncio.create_task(flush_forever(store))
            await until(lambda: waiting.extend(server.execute(WAITING)) or waiting)
            commit(store, -1)  # the writer does not wait
            assert not flushing.done()
            if cancelled:
                server.execute(f"SELECT pg_cancel_backend({waiting[0][0]})")
                with pytest.raises(DatabaseUnavailable, match="canceling wait for synchronous replication"):
                    await flushing
        finally:
            require_replica("")
        if not cancelled:
            await flushing
