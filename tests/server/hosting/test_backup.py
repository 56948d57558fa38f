"""Backups of an object store whose objects are replaced or lost while they are read."""

from contextlib import closing

import pytest
from foedus.errors import Corrupt, StoreError
from foedus.server.config import ServerHome
from foedus.server.hosting.backup import snapshot
from foedus.server.storage.database import open_store
from foedus.server.storage.objects.catalog import Catalog
from foedus.server.storage.objects.client import ObjectClient
from hosted_homes import BLOB, create_local_home, read_state, server

pytestmark = pytest.mark.slow
UPDATE = "inbox/run1/1/anna"


@pytest.fixture
def home(tmp_path, database_url, storage_url):
    home = create_local_home(tmp_path / "home")
    server("migrate", home.folder, "--database", database_url, "--storage", storage_url)
    return home


@pytest.fixture
def store(home):
    with closing(open_store(home, home.read_config())) as store:
        yield store


@pytest.mark.parametrize("num_changes", [3, 100])
def test_the_files_match_the_database_or_the_backup_fails(home, store, storage_url, tmp_path, monkeypatch, num_changes):
    catalog, client, download = Catalog(store), ObjectClient.from_url(storage_url), snapshot.download_state
    keys, versions = catalog.start_generation(), iter(range(num_changes))

    def replace_update_first(*arguments):
        if (version := next(versions, None)) is not None:
            old = catalog.read()[UPDATE]
            (tmp_path / "update").write_text(str(version))
            catalog.record({UPDATE: client.put(keys.take(), tmp_path / "update")})
            with store.transaction("renaming") as db:
                db.execute("UPDATE runs SET reason = ?", (str(version),))
            client.delete([old.key])
        return download(*arguments)

    monkeypatch.setattr(snapshot, "download_state", replace_update_first)
    if num_changes == 100:
        with pytest.raises(StoreError, match="faster than"):
            server("backup", tmp_path / "b.tar", home.folder)
        assert not list(tmp_path.glob("*b.tar")) + list(tmp_path.glob(".foedus*"))
        return
    server("backup", tmp_path / "b.tar", home.folder)
    server("restore", tmp_path / "b.tar", tmp_path / "new")
    rows, files = read_state(ServerHome(tmp_path / "new"))
    assert (rows["runs"][0][3], files[UPDATE]) == ("2", b"2")


def test_a_lost_model_fails_the_backup_unless_its_run_has_ended(home, store, storage_url, tmp_path):
    key = Catalog(store).read()[BLOB].key
    ObjectClient.from_url(storage_url).delete([key])
    with pytest.raises(Corrupt, match=key):
        server("backup", tmp_path / "b.tar", home.folder)
    with store.transaction("stopping") as db:
        db.execute("UPDATE runs SET state = 'stopped'")
    assert server("backup", tmp_path / "b.tar", home.folder)["missing"] == [f"state/{BLOB}"]
