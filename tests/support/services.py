"""Real databases, poolers and object stores on loopback, and their fixtures. ``make services`` installs the programs.

``postgres`` and ``seaweedfs`` are shared by a test process. A test that stops a service starts its own.
"""

import atexit
import base64
import hmac
import itertools
import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing
from email.utils import formatdate
from http.client import HTTPConnection
from pathlib import Path
from typing import ClassVar
from urllib.parse import quote

import pytest

INSTALLED = Path(__file__).parents[2] / "build" / "services" / "bin"
FROM_NPM = INSTALLED.parents[1] / "azurite" / "node_modules" / ".bin"
UNPACKED = INSTALLED.parents[1] / "prometheus" / "usr" / "bin"
NGINX = INSTALLED.parents[1] / "nginx" / "usr" / "sbin"
SQUID = INSTALLED.parents[1] / "squid" / "usr" / "sbin"
START_SECONDS = 120


def find_program(name):
    """Return the path of a program. Without it, skip the test, or fail it if REQUIRE_SERVICES is set."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    folders = [INSTALLED, FROM_NPM, UNPACKED, NGINX, SQUID, *debian, os.environ.get("PATH", ""), "/usr/sbin"]
    path = shutil.which(name, path=os.pathsep.join(map(str, folders)))
    if path is None:
        (pytest.fail if os.environ.get("REQUIRE_SERVICES") else pytest.skip)(f"{name} is missing: run make services")
    return path


_UNTIL_EXIT = ExitStack()
atexit.register(_UNTIL_EXIT.close)


def reserve_port(stack=_UNTIL_EXIT):
    """Return a loopback port that the kernel gives to nobody else until ``stack`` closes, even between restarts.

    The socket is bound but does not listen, so a server that also sets SO_REUSEADDR can use the port.
    """
    holder = stack.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


class Service:
    """A server process with a folder of its own. As a context manager, it starts and is removed at the end."""

    running: ClassVar = set()  # process IDs

    def __init__(self):
        self.stack = ExitStack()
        self.folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="foedus-service-")))
        self.log = self.folder / "log"
        self.process = None
        self.numbers = itertools.count(1)

    def __enter__(self):
        with ExitStack() as on_failure:
            on_failure.push(self)
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        with self.stack:
            self.kill()

    def launch(self, command, is_ready, **options):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.folder, **options)
        self.running.add(self.process.pid)
        deadline = time.monotonic() + START_SECONDS
        while not is_ready():
            assert self.process.poll() is None, f"{command[0]} exited:\n{self.log.read_text()[-3000:]}"
            assert time.monotonic() < deadline, f"{command[0]} is not ready:\n{self.log.read_text()[-3000:]}"
            time.sleep(0.1)

    def end(self, number):
        if self.process is not None:
            self.process.send_signal(signal.SIGCONT)
            self.process.send_signal(number)
            self.process.wait(START_SECONDS)
            self.running.discard(self.process.pid)
            self.process = None

    def kill(self):
        self.end(signal.SIGKILL)

    def find_account(self):
        """Return the arguments of ``Popen`` for a program that refuses to run as root, and give it the folder."""
        if os.geteuid() != 0:
            return {}
        nobody = pwd.getpwnam("nobody")
        os.chown(self.folder, nobody.pw_uid, nobody.pw_gid)
        return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


class Postgres(Service):
    """PostgreSQL with password authentication. Databases belong to ``USER``, which has no special privileges."""

    USER, PASSWORD = "foedus", "db-password-7f3a"

    def __init__(self, *settings):
        self.binaries = Path(find_program("initdb")).resolve().parent
        super().__init__()
        self.port, self.settings, self.data = reserve_port(self.stack), settings, self.folder / "data"
        self.account = self.find_account()

    def start(self):
        is_new = not self.data.exists()
        if is_new:
            options = ["--username=admin", "--auth-local=trust", "--auth-host=scram-sha-256", "--no-sync"]
            command = [self.binaries / "initdb", *options, "--encoding=UTF8", "--locale=C.UTF-8", self.data]
            subprocess.run(command, check=True, capture_output=True, cwd=self.folder, **self.account)
        settings = ["listen_addresses=127.0.0.1", f"port={self.port}", f"unix_socket_directories={self.folder}"]
        options = [f"--{setting}" for setting in (*settings, "shared_buffers=32MB", *self.settings)]
        self.launch([self.binaries / "postgres", "-D", self.data, *options], self.is_ready, **self.account)
        if is_new:
            self.execute(f"CREATE ROLE {self.USER} LOGIN PASSWORD '{self.PASSWORD}'")

    def create_replica(self):
        """Return a streaming replica of this server, which has not started yet."""
        replica = Postgres(*self.settings)
        source = [f"--host={self.folder}", f"--port={self.port}", "--username=admin"]
        options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync", f"--pgdata={replica.data}"]
        subprocess.run(
            [self.binaries / "pg_basebackup", *source, *options], check=True, cwd=self.folder, **self.account
        )
        return replica

    def stop(self, mode="fast"):
        """Shut down. The mode "immediate" is a crash, which loses commits that were not yet written to the WAL."""
        self.end({"fast": signal.SIGINT, "immediate": signal.SIGQUIT}[mode])

    def restart(self, mode="fast"):
        self.stop(mode)
        self.start()

    def kill(self):
        self.stop("immediate")  # SIGKILL would leave the child processes and the shared memory behind

    def is_ready(self):
        import psycopg

        try:
            self.execute("SELECT 1")
        except psycopg.OperationalError:
            return False
        return True

    def execute(self, sql, database="postgres"):
        """Run a statement as the superuser, and return its rows."""
        import psycopg

        with psycopg.connect(
            host=str(self.folder), port=self.port, user="admin", dbname=database, autocommit=True
        ) as db:
            cursor = db.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def create_database(self, options="LOCALE_PROVIDER icu ICU_LOCALE 'en-US'"):
        """Return the URL of a new, empty database. By default it sorts text linguistically, as most databases do."""
        name = f"test{next(self.numbers)}"
        self.execute(f"CREATE DATABASE {name} OWNER {self.USER} TEMPLATE template0 {options}")
        return f"postgresql://{self.USER}:{self.PASSWORD}@127.0.0.1:{self.port}/{name}"


class PgBouncer(Service):
    """PgBouncer in front of all databases of ``postgres``, with its defaults apart from ``settings``."""

    def __init__(self, postgres, **settings):
        self.program = find_program("pgbouncer")
        super().__init__()
        self.postgres, self.settings, self.port = postgres, settings, reserve_port(self.stack)

    def start(self):
        (self.folder / "users").write_text(f'"{self.postgres.USER}" "{self.postgres.PASSWORD}"\n')
        settings = {"listen_addr": "127.0.0.1", "listen_port": self.port, "unix_socket_dir": ""}
        settings |= {"auth_type": "scram-sha-256", "auth_file": "users", **self.settings}
        lines = ["[databases]", f"* = host=127.0.0.1 port={self.postgres.port}", "[pgbouncer]"]
        lines += [f"{name} = {value}" for name, value in settings.items()]
        (self.folder / "pool.ini").write_text("\n".join(lines) + "\n")
        self.launch([self.program, "pool.ini"], lambda: "process up" in self.log.read_text(), **self.find_account())

    def redirect(self, url):
        """Return the URL that reaches the same database through the pooler."""
        return url.replace(f":{self.postgres.port}/", f":{self.port}/")


class SeaweedFS(Service):
    """SeaweedFS with an S3 endpoint and one bucket. It requires credentials unless ``authenticates`` is false."""

    KEY, SECRET, BUCKET = "test-access-key", "s3-secret-91c4", "foedus"

    def __init__(self, *, authenticates=True):
        self.program, self.authenticates = find_program("weed"), authenticates
        super().__init__()
        names = [f"{part}.port{suffix}" for part in ("s3", "master", "volume", "filer") for suffix in ("", ".grpc")]
        self.ports = {name: reserve_port(self.stack) for name in names}
        self.port = self.ports["s3.port"]
        self.endpoint = f"http://127.0.0.1:{self.port}"

    def start(self):
        allowed = {"actions": ["Admin", "Read", "List", "Write"]}
        identities = [{"name": "foedus", "credentials": [{"accessKey": self.KEY, "secretKey": self.SECRET}], **allowed}]
        if not self.authenticates:
            identities.append({"name": "anonymous", **allowed})
        (self.folder / "s3.json").write_text(json.dumps({"identities": identities}))
        options = {
            "dir": self.folder,
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "master.telemetry": "false",
            "master.raftHashicorp": "true",
            "master.electionTimeout": "200ms",
            "master.heartbeatInterval": "100ms",
            "master.volumeSizeLimitMB": 1024,
            "volume.max": 32,
            "volume.minFreeSpace": "10MiB",
            "volume.preStopSeconds": 0,
            "filer.localSocket": self.folder / "filer.sock",
            "s3.localSocket": self.folder / "s3.sock",
            "s3.config": self.folder / "s3.json",
            "s3.port.iceberg": 0,
            **self.ports,
        }
        command = [self.program, "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]
        self.launch(command, self.is_ready, env={"HOME": str(self.folder)})

    def stop(self):
        """Kill the server. Its objects stay, and connections are refused until ``start``."""
        self.kill()

    def restart(self):
        self.stop()
        self.start()

    def rotate(self, secret):
        """Restart the server with another secret key."""
        self.SECRET = secret
        self.restart()

    def freeze(self):
        """Suspend the server. Connections are accepted, but get no answer until ``thaw``."""
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def is_ready(self):
        from datetime import timedelta

        from obstore.exceptions import BaseError

        try:
            socket.create_connection(("127.0.0.1", self.port), 1).close()
            client = self.connect(retry_config={"max_retries": 0, "retry_timeout": timedelta(seconds=1)})
            client.put("ready", b"x" * 2048)  # an administrator's first write creates the bucket
        except (OSError, BaseError):
            return False
        return True

    def connect(self, prefix=None, **options):
        """Return an obstore client of the bucket, or of a prefix in it."""
        from obstore.store import S3Store

        return S3Store(
            self.BUCKET,
            prefix=prefix,
            endpoint=self.endpoint,
            region="us-east-1",
            access_key_id=self.KEY,
            secret_access_key=self.SECRET,
            client_options={"allow_http": True},
            **options,
        )

    def create_prefix(self):
        """Return the URL of a new, empty prefix in the bucket."""
        return f"s3://{self.KEY}:{self.SECRET}@{self.BUCKET}/test{next(self.numbers)}?endpoint={self.endpoint}"


class Azurite(Service):
    """Microsoft's emulator of Azure Blob Storage, with one account and one container."""

    ACCOUNT, CONTAINER = "hospitals", "foedus"
    KEY = base64.b64encode(b"azure-key-\xff\xff\xff\xfb\xef\xbe" * 4).decode()  # has "/", "+" and "="

    def __init__(self):
        self.program = find_program("azurite-blob")
        super().__init__()
        self.port = reserve_port(self.stack)
        self.endpoint = f"http://127.0.0.1:{self.port}/{self.ACCOUNT}"

    def start(self):
        options = ["--blobHost=127.0.0.1", f"--blobPort={self.port}", "--disableTelemetry", "--silent"]
        environment = {"PATH": os.environ["PATH"], "AZURITE_ACCOUNTS": f"{self.ACCOUNT}:{self.KEY}"}
        self.launch([self.program, *options], lambda: "successfully listens" in self.log.read_text(), env=environment)
        self.create_container()

    def create_container(self):
        """Send the one request that obstore lacks, signed with the account key."""
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        path = f"/{self.ACCOUNT}/{self.CONTAINER}"
        lines = ["PUT", *[""] * 11, *map(":".join, headers.items()), f"/{self.ACCOUNT}{path}", "restype:container"]
        signature = hmac.digest(base64.b64decode(self.KEY), "\n".join(lines).encode(), "sha256")
        headers["Authorization"] = f"SharedKey {self.ACCOUNT}:{base64.b64encode(signature).decode()}"
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=START_SECONDS)) as connection:
            connection.request("PUT", f"{path}?restype=container", headers=headers)
            assert connection.getresponse().status == 201

    def create_prefix(self):
        """Return the URL of a new, empty prefix in the container."""
        user = f"{self.ACCOUNT}:{quote(self.KEY, safe='')}"
        return f"az://{user}@{self.CONTAINER}/test{next(self.numbers)}?endpoint={self.endpoint}"


@pytest.fixture(scope="session")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture(scope="session")
def seaweedfs():
    with SeaweedFS() as server:
        yield server


@pytest.fixture
def database_url(postgres):
    return postgres.create_database()


@pytest.fixture
def storage_url(seaweedfs):
    return seaweedfs.create_prefix()
