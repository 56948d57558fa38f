"""``foedus server migrate`` with PostgreSQL and SeaweedFS: verification, refusals and interruption."""

import os
import shutil
import signal
import subprocess
import sys
import tracemalloc
from contextlib import closing, suppress

import pytest
from foedus.core.clock import SystemClock
from foedus.errors import ConfigError, Corrupt, DatabaseInUse, StorageUnavailable, StoreError
from foedus.server.app import open_server
from foedus.server.config import ServerHome
from foedus.server.hosting import migration
from foedus.server.storage.database import Store, open_store
from foedus.server.storage.objects.client import ObjectClient
from hosted_homes import BLOB, FILES, create_local_home, init, list_targets, read_state, server
from services import Postgres, SeaweedFS

pytestmark = pytest.mark.slow
COMMENTS = "# Ask the network team before changing the port.\n\n# Small disks.\n[limits]\nburst = 7  # on purpose\n"


@pytest.fixture
def home(tmp_path):
    return create_local_home(tmp_path / "home")


@pytest.fixture
def both(database_url, storage_url):
    return "--database", database_url, "--storage", storage_url


@pytest.mark.sample
def test_a_home_moves_there_and_back(home, both, tmp_path):
    home.config.write_text(text := home.config.read_text() + COMMENTS)
    before, digest = read_state(home), server("audit", home.folder)["digest"]
    done = server("migrate", home.folder, *both)
    assert (done["rows"]["runs"], done["files"], done["audit_digest"]) == (1, len(FILES), digest)
    assert done["bytes"] == sum(map(len, FILES.values()))
    assert str(home.database) in done["obsolete"]
    assert not any(secret in str(done) for secret in (Postgres.PASSWORD, SeaweedFS.SECRET))
    lines = home.config.read_text().splitlines(keepends=True)
    assert "".join(line for line in lines if not line.startswith(("database =", "storage ="))) == text
    assert home.config.stat().st_mode & 0o777 == 0o600

    shutil.rmtree(home.database.parent)
    assert read_state(home) == before == (before[0], FILES)
    assert server("migrate", home.folder, *both) == done | {"rows": {}, "files": 0, "bytes": 0, "obsolete": []}

    assert server("backup", tmp_path / "b.tar", home.folder)["audit_digest"] == digest
    server("restore", tmp_path / "b.tar", (back := ServerHome(tmp_path / "back")).folder)
    rows, files = read_state(back)
    assert rows | {"events": rows["events"][:-1]} == before[0]
    assert files == {name: content for name, content in FILES.items() if "locks" not in name}
    assert back.config.read_text() == text
    assert read_state(home) == before


@pytest.mark.parametrize("order", [(0, 2), (2, 0)], ids=["database-first", "storage-first"])
def test_the_parts_move_one_at_a_time(home, both, order, tmp_path):
    before = read_state(home)
    for index in order:
        server("migrate", home.folder, *both[index : index + 2])
        assert read_state(home) == before
        server("backup", tmp_path / f"{index}.tar", home.folder)
        server("restore", tmp_path / f"{index}.tar", tmp_path / str(index))
        assert read_state(ServerHome(tmp_path / str(index)))[1][BLOB] == FILES[BLOB]
    shutil.rmtree(home.database.parent)
    assert read_state(home) == before


def test_urls_that_were_added_by_hand_are_migrated_to(home, database_url, storage_url):
    before = read_state(home)
    home.config.write_text(f'database = "{database_url}"\nstorage = "{storage_url}"\n{home.config.read_text()}')
    with pytest.raises(ConfigError, match="holds no federation"):
        read_state(home)
    server("migrate", home.folder, "--standby-address", "127.0.0.1:9443")
    assert read_state(home) == before
    assert home.read_config().other_addresses == ("127.0.0.1:9443",)
    assert home.config.stat().st_mode & 0o777 == 0o600


def test_the_old_state_is_refused_with_the_old_configuration(home, both, postgres, seaweedfs):
    text = home.config.read_text()
    server("migrate", home.folder, *both)
    for option, url in (("--database", postgres.create_database()), ("--storage", seaweedfs.create_prefix())):
        with pytest.raises(ConfigError, match=r"(is|are) in (postgresql|s3)://"):
            server("migrate", home.folder, option, url)
    home.config.write_text(text)
    with pytest.raises(ConfigError, match="out of date"):
        read_state(home)
    with pytest.raises(ConfigError, match="out of date"):
        server("backup", home.folder.parent / "b.tar", home.folder)


def test_a_running_server_is_refused(home, both):
    lock = home.lock()
    with pytest.raises(StoreError, match="another process is using"):
        server("migrate", home.folder, *both)
    os.close(lock)
    assert list_targets(*both[1::2]) == ([], [])
    server("migrate", home.folder, *both[:2])
    with closing(open_store(home, home.read_config())), pytest.raises(DatabaseInUse):
        server("migrate", home.folder, *both[2:])


@pytest.mark.parametrize("option", ["--database", "--storage"])
def test_a_used_target_is_refused_even_for_a_copy_of_its_home(home, both, option, tmp_path):
    options = both[both.index(option) :][:2]
    (model := home.database.parent / BLOB).unlink()
    with pytest.raises(Corrupt):  # the failed attempt gives the home and its copy one id
        server("migrate", home.folder, *options)
    model.write_bytes(FILES[BLOB])
    copy = ServerHome(shutil.copytree(home.folder, tmp_path / "copy"))
    server("migrate", home.folder, *options)
    before = read_state(home)
    for other in (copy, init(tmp_path / "other")):
        with pytest.raises(ConfigError, match="is not empty"):
            server("migrate", other.folder, *options)
        assert read_state(other)[0]["members"]
    assert read_state(home) == before


@pytest.mark.parametrize("fault", ["damaged model", "missing model", "audit log", "changed row", "changed object"])
def test_a_failed_verification_changes_nothing(home, both, fault, monkeypatch):
    copy_tables, put, model = migration.copy_tables, ObjectClient.put, home.database.parent / BLOB

    def copy_wrongly(source, target):
        counts = copy_tables(source, target)
        with target.transaction("damaging") as db:
            db.execute("UPDATE runs SET created = created + 0.000001")
        return counts

    def put_wrongly(client, key, *arguments):
        stored = put(client, key, *arguments)
        client.put_bytes(key, bytes(stored.num_bytes))
        return stored

    match fault:
        case "damaged model":
            model.write_bytes(b"rot")
        case "missing model":
            model.unlink()
        case "audit log":
            with closing(Store(home.database)) as store, store.transaction("damaging") as db:
                db.execute("UPDATE events SET name = 'other' WHERE seq = 1")
        case "changed row":
            monkeypatch.setattr(migration, "copy_tables", copy_wrongly)
        case "changed object":
            monkeypatch.setattr(ObjectClient, "put", put_wrongly)
    before = read_state(home), home.config.read_text()
    with pytest.raises(Corrupt):
        server("migrate", home.folder, *both)
    assert (read_state(home), home.config.read_text()) == before
    assert list_targets(*both[1::2]) == ([], [])


@pytest.mark.parametrize("on_postgres", [False, True], ids=["sqlite", "postgres"])
async def test_the_server_starts_on_its_local_files_after_a_failed_upload(home, both, monkeypatch, on_postgres):
    def fail(*_arguments):
        raise StorageUnavailable("the connection broke")

    if on_postgres:
        server("migrate", home.folder, *both[:2])
    monkeypatch.setattr(ObjectClient, "put", fail)
    with pytest.raises(StorageUnavailable):
        server("migrate", home.folder, *both[2:])
    config = home.read_config().model_copy(update={"listen": "127.0.0.1:0", "web": "127.0.0.1:0"})
    async with open_server(home, config, SystemClock()) as started:
        assert started.federation.blobs.path(BLOB[-64:]).read_bytes() == FILES[BLOB]


# Forks a migration for each line of input, and kills it before or after the given write. Nothing here starts a thread.
KILLER = """
import contextlib, os, sys
import psycopg
from foedus.cli import root
from foedus.server.storage.database import Store, postgres
from foedus.server.hosting import migration
from foedus.server.storage.objects.client import ObjectClient

def count():
    global left
    if (left := left - 1) < 0:
        os.kill(os.getpid(), 9)

def after(function):
    return lambda *arguments: (function(*arguments), count())[0]

@contextlib.contextmanager
def transaction(store, name, inner=Store.transaction):
    with inner(store, name) as db:
        yield db
        count()
    count()

Store.transaction, os.replace = transaction, after(os.replace)
ObjectClient.put, ObjectClient.put_bytes = after(ObjectClient.put), after(ObjectClient.put_bytes)
for line in sys.stdin:
    left, *words = line.split()
    left = int(left)
    if (child := os.fork()) == 0:
        sys.stdout = sys.stderr
        root.main(["server", "migrate", *words], standalone_mode=False)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
"""


@pytest.mark.parametrize("keys", [("database",), ("storage",), ("database", "storage")], ids="+".join)
def test_a_kill_at_any_write_leaves_at_most_one_servable_copy(home, tmp_path, postgres, seaweedfs, keys):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    before, text, outcomes = read_state(home), home.config.read_text(), set()
    with subprocess.Popen([sys.executable, "-c", KILLER], text=True, **pipes) as killer:
        for step in range(100):
            trial = ServerHome(shutil.copytree(home.folder, tmp_path / str(step)))
            create = {"database": postgres.create_database, "storage": seaweedfs.create_prefix}
            urls = {key: create[key]() for key in keys}
            options = [word for key, url in urls.items() for word in (f"--{key}", url)]
            print(step, trial.folder, *options, file=killer.stdin, flush=True)
            if (status := int(killer.stdout.readline())) == 0:
                break
            assert status == -signal.SIGKILL
            left, served = trial.config.read_text(), []
            for name, settings in (("old", ""), ("new", "".join(f'{key} = "{url}"\n' for key, url in urls.items()))):
                trial.config.write_text(settings + text)
                with suppress(ConfigError):
                    assert read_state(trial) == before
                    served.append(name)
            outcomes.add(tuple(served))
            trial.config.write_text(left)
            if served == ["old"]:  # the operator may run the old server again before the next attempt
                (trial.inbox / "run1/1/anna").write_bytes(b"newer")
                with closing(Store(trial.database)) as store, store.transaction("renaming") as db:
                    db.execute("UPDATE runs SET name = 'newer'")
            expected = read_state(trial) if served == ["old"] else before
            server("migrate", trial.folder, *options)
            assert all(getattr(trial.read_config(), key) for key in keys)
            assert read_state(trial) == expected
            if "storage" in keys:  # the marker, the model and the update
                stored = ObjectClient.from_url(urls["storage"]).list()
                assert len([key for key in stored if not key.startswith("checks/")]) == 3
    assert status == 0
    assert outcomes == {("old",), ("new",)} | ({()} if "database" in keys else set())


def test_memory_does_not_grow_with_the_home(home, both):
    with (home.inbox / "run1/1/anna").open("wb") as file:
        file.truncate(200 << 20)
    with closing(Store(home.database)) as store, store.transaction("growing") as db:
        rows = (("run1", str(number), 1, "info", "x" * 10_000) for number in range(10_000))
        db.executemany("INSERT INTO notices VALUES (?, ?, ?, ?, ?)", rows)
    tracemalloc.start()
    try:
        done = server("migrate", home.folder, *both)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (done["rows"]["notices"], done["bytes"] >> 20) == (10_000, 200)
    assert peak_bytes < 80 << 20
