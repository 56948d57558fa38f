"""PostgreSQL as administrators run it: behind a pooler, with a replica, and with revoked grants."""

import re
import traceback
from contextlib import ExitStack, closing

import psycopg
import pytest
from foedus.core.clock import SystemClock
from foedus.errors import ConfigError, DatabaseInUse, DatabaseUnavailable
from foedus.server.commands.init import initialise
from foedus.server.hosting.standby.lease import Lease
from foedus.server.storage.audit_log import append_event, verify_audit_log
from foedus.server.storage.database import Store
from foedus.server.storage.database.postgres import PostgresBackend
from loopback import until
from services import PgBouncer, Postgres, reserve_port

pytestmark = pytest.mark.slow

REVOCABLE = """
    SELECT 'EXECUTE ON FUNCTION ' || oid::regprocedure FROM pg_proc
    WHERE proname ~ '^(pg_(try_)?advisory|pg_logical|pg_stat_get|pg_terminate_backend|pg_lock_status|set_config)'
    UNION SELECT 'SELECT ON ' || viewname FROM pg_views WHERE viewname ~ '^pg_(stat_|locks)'
"""


def open_url(url, **options):
    return closing(Store(PostgresBackend(url, **options)))


async def log_durably(store):
    async with store.group_commit(pytest.fail):
        with store.transaction("logging") as db:
            append_event(db, 0.0, "a", {})
        await store.flush()


def init(folder, url):
    return initialise(folder, federation="f", address="127.0.0.1:1", listen=None, clock=SystemClock(), database=url)


@pytest.mark.sample("transaction")
@pytest.mark.parametrize(
    ("mode", "rotates", "num_idle"),
    [
        pytest.param("transaction", 0, 1, id="transaction"),
        ("transaction", 0, 3),
        ("transaction", 1, 2),
        ("transaction", 1, 3),
        ("statement", 0, 0),
    ],
)
def test_pooler_that_shares_sessions_is_refused_and_left_unchanged(postgres, shared_database, mode, rotates, num_idle):
    with PgBouncer(postgres, pool_mode=mode, server_round_robin=rotates) as pooler:
        url = pooler.redirect(shared_database[0])
        with ExitStack() as stack:
            for _ in range(num_idle):  # each open transaction occupies a session
                stack.enter_context(psycopg.connect(url)).execute("SELECT 1")
        with pytest.raises(ConfigError, match="pooler") as caught:
            PostgresBackend(url, read_only=True)
        assert "pool_mode = session" in caught.value.hint
        with psycopg.connect(url, autocommit=True) as other:
            changed = "SELECT name FROM pg_settings WHERE source = 'session' AND name <> 'application_name'"
            assert other.execute(changed).fetchall() == []


async def test_session_pooler_keeps_one_writer_and_lets_a_successor_evict_it(postgres, database_url):
    with PgBouncer(postgres, pool_mode="session") as pooler:
        url = pooler.redirect(database_url)
        with open_url(url, serving=True) as first, open_url(url, read_only=True) as session:
            await log_durably(first)
            with pytest.raises(DatabaseInUse), open_url(url):
                pass
            assert Lease(session, 60).try_acquire()
            with open_url(url) as second:
                await log_durably(second)
            with pytest.raises(DatabaseUnavailable):
                verify_audit_log(first)
            assert verify_audit_log(session)[0] == 2
        with pytest.raises(ConfigError, match="authentication failed"):
            PostgresBackend(url.replace(postgres.PASSWORD, "wrong"))


@pytest.mark.sample
async def test_standby_evicts_a_frozen_server_whose_name_the_pooler_has_extended(postgres, database_url):
    with PgBouncer(postgres, pool_mode="session", application_name_add_host=1) as pooler, ExitStack() as stack:
        url = pooler.redirect(database_url)
        assert Lease(stack.enter_context(open_url(url, read_only=True)), 1).try_acquire()  # and is never renewed
        frozen = stack.enter_context(open_url(url, serving=True))
        assert frozen.query("SHOW application_name")[0][0].startswith("foedus server - 127.0.0.1")
        lease = Lease(stack.enter_context(open_url(url, read_only=True)), 60)
        await until(lease.try_acquire)
        with open_url(url, serving=True) as standby:
            await log_durably(standby)
        with pytest.raises(DatabaseUnavailable):
            verify_audit_log(frozen)


async def test_init_names_the_grants_that_suffice(postgres, database_url, tmp_path):
    name = database_url.rpartition("/")[2]
    postgres.execute("; ".join(f"REVOKE {each} FROM PUBLIC" for (each,) in postgres.execute(REVOCABLE)), name)
    with pytest.raises(ConfigError, match="pg_terminate_backend") as caught:
        init(tmp_path / "home", database_url)
    assert not (tmp_path / "home").exists()
    with open_url(database_url, read_only=True) as reader:
        assert reader.list_tables() == []

    postgres.execute(re.search("GRANT .*", caught.value.hint)[0], name)
    init(tmp_path / "home", database_url)
    with open_url(database_url, serving=True) as writer, open_url(database_url, read_only=True) as session:
        await log_durably(writer)
        assert Lease(session, 60).try_acquire()
        with open_url(database_url) as successor:
            await log_durably(successor)


async def test_url_with_two_hosts_follows_the_primary():
    with Postgres() as primary:
        url = primary.create_database()
        with primary.create_replica() as replica:
            url = url.replace(f"127.0.0.1:{primary.port}", f"127.0.0.1:{replica.port},127.0.0.1:{primary.port}")
            primary.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            primary.restart()
            with open_url(url) as store:
                await log_durably(store)
            primary.kill()
            with pytest.raises(DatabaseUnavailable, match=rf"{replica.port}: .*read-only.*{primary.port}: .*refused"):
                PostgresBackend(url)
            replica.execute("SELECT pg_promote()")
            with open_url(url) as store:
                assert verify_audit_log(store)[0] == 1


@pytest.mark.sample
@pytest.mark.parametrize("hosts", ["{up},{down}", "{down},{up}"])
def test_host_that_is_down_hides_no_wrong_password_and_is_waited_for(postgres, shared_database, hosts):
    with ExitStack() as stack:
        up, down = f"127.0.0.1:{postgres.port}", f"127.0.0.1:{reserve_port(stack)}"
        url = shared_database[0].replace(up, hosts.format(up=up, down=down))
        with pytest.raises(ConfigError, match="password authentication failed") as caught:
            PostgresBackend(url.replace(postgres.PASSWORD, f"{postgres.PASSWORD}x"))
        assert postgres.PASSWORD not in "".join(traceback.format_exception(caught.value))
        with pytest.raises(DatabaseUnavailable, match="does not support SSL"):  # the other host may support it
            PostgresBackend(f"{url}?sslmode=require")
