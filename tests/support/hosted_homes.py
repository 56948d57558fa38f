"""Server homes in PostgreSQL and SeaweedFS, driven through the command line."""

import hashlib
import json
import re
import tarfile
from contextlib import closing

from click.testing import CliRunner
from foedus.cli import root
from foedus.core.clock import SystemClock
from foedus.server.config import ServerHome
from foedus.server.hosting.binding import open_bound_store
from foedus.server.storage.database import Store, open_store
from foedus.server.storage.database.postgres import PostgresBackend
from foedus.server.storage.database.schema import METADATA
from foedus.server.storage.objects.catalog import Catalog, InlineFile
from foedus.server.storage.objects.client import ObjectClient
from foedus.server.storage.runs import RunRecords
from loopback import plan
from release import V0_1
from services import reserve_port

MODEL = bytes(range(256)) * 40
BLOB = f"blobs/{hashlib.sha256(MODEL).hexdigest()}"
FILES = {BLOB: MODEL, "inbox/run1/1/anna": b"update", "committee-locks/run1.json": b"{}"}
LOCATION_TABLES = ("binding", "objects", "object_namespace")


def server(*words, env=None):
    """Run ``foedus server ... --json`` in this process. Return its data, or raise its error."""
    result = CliRunner().invoke(root, ["server", *map(str, words), "--json"], env=env, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)["data"]


def init(folder, *options, federation="hearts", env=None):
    server("init", folder, "--federation", federation, "--address", "127.0.0.1:8443", *options, env=env)
    return ServerHome(folder)


def create_local_home(folder):
    """Create a home with a queued run, ``FILES`` and a partial upload."""
    home = init(folder)
    for name, content in {**FILES, "inbox/run1/1/bert~0123.part": b"half"}.items():
        (path := home.database.parent / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    with closing(open_store(home, home.read_config())) as store:
        RunRecords(store, SystemClock()).create(plan(), BLOB[-64:], "run1")
    return home


def extract_released_homes(folder, release=V0_1, part="", name="homes"):
    """Extract homes that a release left in mid-round, replace their ports with free ones, and return their folder."""
    with tarfile.open(release.recorded / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # added in Python 3.11.4
        archive.extractall(folder, [member for member in archive if member.name.startswith(part)])  # noqa: S202
    folder, address = folder / part, re.compile(r"127\.0\.0\.1:\d+")
    moved = {old: f"127.0.0.1:{reserve_port()}" for old in address.findall((folder / "server/server.toml").read_text())}
    for path in (*folder.glob("*/*.toml"), *folder.rglob("address")):
        path.write_text(address.sub(lambda match: moved[match[0]], path.read_text()))
    return folder


def read_state(home):
    """Return the rows and the files that a server in this home would use."""
    config = home.read_config()
    with closing(open_bound_store(home, config, read_only=True)) as store:
        tables = [name for name in METADATA.tables if name not in LOCATION_TABLES]
        rows = {name: sorted(map(tuple, store.query(f"SELECT * FROM {name}")), key=repr) for name in tables}  # noqa: S608
        entries = Catalog(store).read()
    if config.storage is None:
        state = home.database.parent
        paths = [path for path in state.glob("*/**/*") if path.is_file() and path.suffix != ".part"]
        return rows, {str(path.relative_to(state)): path.read_bytes() for path in paths}
    client = ObjectClient.from_url(config.storage.get_secret_value())
    return rows, {
        name: entry.content if isinstance(entry, InlineFile) else client.get_bytes(entry.key)
        for name, entry in entries.items()
    }


def list_targets(database_url, storage_url):
    """Return the tables of a database and the keys of a prefix."""
    with closing(Store(PostgresBackend(database_url, read_only=True))) as store:
        return store.list_tables(), sorted(ObjectClient.from_url(storage_url).list())
