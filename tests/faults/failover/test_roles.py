"""Start-up, handover and demotion of servers on one database, and the standbys that are refused."""

import os
import signal
import socket
import sys
from contextlib import closing, contextmanager

import grpc
import pytest
from foedus.core.clock import SystemClock
from foedus.protos.channel import CHANNEL_OPTIONS
from foedus.protos.v1 import enrolment_pb2, enrolment_pb2_grpc
from foedus.server.commands.init import initialise
from foedus.server.storage.database import Store
from foedus.server.storage.database.postgres import PostgresBackend
from server_pair import open_pair
from services import Postgres, reserve_port

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SESSIONS = "FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE objid = {} AND datname = current_database()"


@pytest.fixture(scope="module")
def pair(tmp_path_factory, postgres, seaweedfs):
    folder = tmp_path_factory.mktemp("roles")
    with open_pair(folder, postgres.create_database(), seaweedfs.create_prefix(), lease_seconds=4) as pair:
        pair.start("server")
        pair.start("standby")
        yield pair


@contextmanager
def supervise(pair, name):
    """Start a server as systemd would, and yield a function that waits for a notification."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        address = f"foedus-test-{reserve_port()}"
        systemd.bind(f"\0{address}")
        systemd.settimeout(60)
        environment = os.environ | {"NOTIFY_SOCKET": f"@{address}", "WATCHDOG_USEC": "3000000"}
        environment.pop("WATCHDOG_PID", None)
        pair.spawn(name, [sys.executable, "-m", "foedus", "server", "up", str(pair.folder / name)], env=environment)

        def wait_for(text):
            while not systemd.recv(4096).decode().startswith(text):
                pass

        yield wait_for


def test_graceful_stops_under_systemd(pair):
    active, standby = pair.find_roles()
    assert pair.fed.terminate(standby) == 0
    with supervise(pair, standby) as wait_for:
        wait_for("READY=1\nSTATUS=standby")
        wait_for("WATCHDOG=1")
        assert pair.fed.terminate(active) == 0
        assert not pair.count_logged(active, "lease_lost")
        wait_for("READY=1\nSTATUS=serving")
    with supervise(pair, active) as wait_for:
        wait_for("READY=1\nSTATUS=standby")
        assert pair.fed.terminate(active) == 0
        wait_for("STOPPING=1")
    assert pair.read_log(active)[-1]["event"] == "server_stopped"
    pair.start(active)


@pytest.mark.parametrize("lock", [1, 2], ids=["writer", "lease"])
def test_idle_server_notices_the_loss_of_either_session(pair, lock):
    active, _ = pair.find_roles()
    before = pair.count_logged(active, "lease_lost")
    assert pair.query(f"SELECT pg_terminate_backend(pid) {SESSIONS.format(lock)}") == [(1,)]
    pair.until(lambda: pair.count_logged(active, "lease_lost") > before, "the demotion")
    pair.find_roles()


def test_deposed_server_answers_no_waiting_call(pair):
    active, standby = pair.find_roles()
    address = pair.fed.other_addresses[0] if active == "standby" else f"127.0.0.1:{pair.fed.port}"
    pems = [(pair.fed.operator / name).read_bytes() for name in ("authority.pem", "key.pem", "certificate.pem")]
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(*pems), CHANNEL_OPTIONS) as channel:
        locate = enrolment_pb2_grpc.EnrolmentStub(channel).Locate  # answered from memory
        assert len(locate(enrolment_pb2.LocateRequest()).addresses) == 2
        pair.freeze(active)
        pair.wait_for_role(standby, "server_started")
        calls = [locate.future(enrolment_pb2.LocateRequest()) for _ in range(20)]
        pair.wake(active)
        assert {call.code() for call in calls} == {grpc.StatusCode.UNAVAILABLE}


def test_stop_signal_reaches_a_frozen_server(pair):
    active, standby = pair.find_roles()
    pair.freeze(active)
    pair.wait_for_role(standby, "server_started")
    pair.fed.processes[active].send_signal(signal.SIGTERM)
    pair.thaw(active)
    assert pair.fed.processes[active].wait(60) == 0
    pair.start(active)


def test_server_does_not_evict_a_command(pair):
    for name in reversed(pair.find_roles()):
        assert pair.fed.terminate(name) == 0
    with closing(Store(PostgresBackend(pair.fed.database))) as command:
        pair.launch("server")
        pair.wait_for_role("server", "database_awaited")
        assert command.query("SELECT 1")
    pair.wait_for_role("server", "server_started")
    pair.start("standby")


def start_third(pair, tmp_path, edit):
    """Start another standby after ``edit(home)``, and return its last line once it has been refused."""
    home = tmp_path / "third"
    home.mkdir()
    for name in ("authority.key", "authority.pem", "server.toml"):
        (home / name).write_bytes((pair.folder / "server" / name).read_bytes())
    for port in (f'listen = "127.0.0.1:{pair.fed.port}"', f'web = "127.0.0.1:{pair.fed.web_port}"'):
        replace_setting(home, port, f'{port.partition(":")[0]}:{reserve_port()}"')
    edit(home)
    assert pair.spawn(tmp_path.name, [sys.executable, "-m", "foedus", "server", "up", str(home)]).wait(60) == 2
    assert "password-7f3a" not in pair.fed.log(tmp_path.name)
    return pair.fed.log(tmp_path.name)


def replace_setting(home, old, new):
    text = (home / "server.toml").read_text()
    assert old in text
    (home / "server.toml").write_text(text.replace(old, new))


def copy_other_authority(home, *names):
    other = initialise(home / "other", federation="local", address="127.0.0.1:1", listen=None, clock=SystemClock())
    for name in names:
        (home / name).write_bytes((other.folder / name).read_bytes())


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (lambda home: replace_setting(home, "password-7f3a", "password-7f3ab"), "password authentication failed"),
        (lambda home: replace_setting(home, "s3-secret", "other-secret"), "check the access key"),
        (lambda home: replace_setting(home, "\nstorage =", "\n# storage ="), "no storage is configured"),
        (lambda home: replace_setting(home, "?endpoint", "-other?endpoint"), "the federation's files are in"),
        (lambda home: copy_other_authority(home, "authority.key", "authority.pem"), "belongs to another federation"),
        (lambda home: copy_other_authority(home, "authority.key"), "is not the key of"),
    ],
    ids=["password", "storage secret", "no storage", "other storage", "other authority", "other key"],
)
def test_unusable_standby_is_refused_at_its_start(pair, tmp_path, edit, message):
    roles = pair.find_roles()
    assert message in start_third(pair, tmp_path, edit)
    assert pair.find_roles() == roles


def test_database_that_is_down_at_the_start_is_waited_for(tmp_path, storage_url):
    with Postgres() as postgres, open_pair(tmp_path, postgres.create_database(), storage_url) as pair:
        postgres.stop()
        pair.launch("server")
        pair.wait_for_role("server", "database_awaited")
        assert pair.get("server", "/livez")[0] == 200
        postgres.start()
        pair.wait_for_role("server", "server_started")
        assert pair.fed.client.runs() == []


def test_server_that_is_cut_off_from_the_database_yields(tmp_path, postgres, storage_url, proxies):
    with (
        open_pair(tmp_path, postgres.create_database(), storage_url, lease_seconds=4) as pair,
        proxies.Proxy(postgres.port) as line,
    ):
        pair.start("server")
        pair.start("standby")
        assert pair.fed.terminate("standby") == 0
        replace_setting(tmp_path / "standby", f":{postgres.port}/", f":{line.port}/")
        pair.launch("standby")
        pair.wait_for_role("standby", "standby_began")
        assert pair.fed.terminate("server") == 0
        pair.wait_for_role("standby", "server_started")
        pair.start("server")
        line.swallow_up = line.swallow_down = True
        pair.wait_for_role("server", "server_started")
        pair.wait_for_role("standby", "database_awaited")
        assert pair.get("standby", "/readyz")[0] == 503
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", int(pair.fed.other_addresses[0].rpartition(":")[2])))
        line.swallow_up = line.swallow_down = False
        assert pair.find_roles() == ("server", "standby")
