"""``foedus server init`` with PostgreSQL and SeaweedFS, and the binding between a home, a database and a prefix."""

import shutil
import stat
from contextlib import ExitStack

import pytest
from foedus.core.clock import SystemClock
from foedus.errors import ConfigError, DatabaseUnavailable, DiskFull, FoedusError, StorageUnavailable
from foedus.server.app import open_server
from foedus.server.config import ServerHome
from foedus.server.storage.objects.client import ObjectClient
from foedus.server.storage.registry import Registry
from hosted_homes import init, list_targets, server
from release_federation import invoke
from services import Postgres, SeaweedFS, reserve_port

pytestmark = pytest.mark.slow
SECRETS = (Postgres.PASSWORD, SeaweedFS.SECRET)


def assert_no_secret(error):
    assert not any(secret in f"{error} {error.hint}" for secret in SECRETS)


@pytest.mark.parametrize("keys", [("database",), ("storage",), ("database", "storage")], ids="+".join)
def test_urls_from_the_environment_end_only_in_a_private_file(tmp_path, database_url, storage_url, keys):
    urls = {"database": database_url, "storage": storage_url}
    home = init(tmp_path / "home", env={f"FOEDUS_{key.upper()}_URL": urls[key] for key in keys})
    assert server("audit", home.folder)["entries"] == 1
    invoke("server", "operator", home.folder)
    assert server("audit", home.folder)["entries"] == 2
    assert home.database.exists() == ("database" not in keys)
    assert ["binding" in (found := list_targets(database_url, storage_url))[0], found[1]] == [
        "database" in keys,
        ["federation.json"] * ("storage" in keys),
    ]
    server("backup", tmp_path / "b.tar", home.folder)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [path for path in files if any(s.encode() in path.read_bytes() for s in SECRETS)] == [home.config]
    assert stat.S_IMODE(home.config.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("old", "new", "error", "text"),
    [
        (Postgres.PASSWORD, Postgres.PASSWORD + "x", ConfigError, "password"),
        (SeaweedFS.SECRET, SeaweedFS.SECRET + "x", ConfigError, "denied"),
        ("@foedus/", "@absent/", ConfigError, "bucket"),
        ("postgresql:", "mysql:", ConfigError, "postgresql://"),
        ("s3:", "https:", ConfigError, "s3://"),
        ("postgres", None, DatabaseUnavailable, "127.0.0.1"),
        ("seaweedfs", None, StorageUnavailable, "refused"),
    ],
)
def test_a_bad_url_is_refused_before_anything_is_written(
    tmp_path, database_url, storage_url, request, old, new, error, text
):
    with ExitStack() as stack:
        if new is None:
            old, new = f":{request.getfixturevalue(old).port}", f":{reserve_port(stack)}"
        options = ("--database", database_url.replace(old, new), "--storage", storage_url.replace(old, new))
        with pytest.raises(error) as raised:
            init(tmp_path / "home", *options)
    assert text in f"{raised.value} {raised.value.hint}"
    assert_no_secret(raised.value)
    assert (list(tmp_path.iterdir()), *list_targets(database_url, storage_url)) == ([], [], [])


@pytest.mark.parametrize("exists", [False, True])
def test_a_late_failure_leaves_nothing_behind(tmp_path, database_url, storage_url, monkeypatch, exists):
    def fail(*_arguments, **_options):
        assert all(list_targets(database_url, storage_url))
        raise DiskFull("no space")

    folder, options = tmp_path if exists else tmp_path / "home", ("--database", database_url, "--storage", storage_url)
    with monkeypatch.context() as patch:
        patch.setattr(Registry, "add", fail)
        with pytest.raises(DiskFull):
            init(folder, *options)
    assert (list(tmp_path.iterdir()), *list_targets(database_url, storage_url)) == ([], [], [])
    init(folder, *options)


def test_used_targets_are_refused_and_kept(tmp_path, postgres, seaweedfs, database_url, storage_url):
    first = init(tmp_path / "first", "--database", database_url, "--storage", storage_url)
    shop, photos = postgres.create_database(), seaweedfs.create_prefix()
    postgres.execute("CREATE TABLE members (id int)", shop.rpartition("/")[2])
    ObjectClient.from_url(photos).put_bytes("objects/cat.jpg", b"cat")
    before = list_targets(database_url, storage_url), list_targets(shop, photos)
    for option, url, text in (
        ("--database", database_url, "holds the federation hearts"),
        ("--storage", storage_url, "holds the files of 'hearts'"),
        ("--database", shop, "has the table 'members'"),
        ("--storage", photos, "cat.jpg"),
    ):
        with pytest.raises(ConfigError, match=text):
            init(tmp_path / "second", option, url)
    assert (list_targets(database_url, storage_url), list_targets(shop, photos)) == before
    assert list(tmp_path.iterdir()) == [first.folder]


async def assert_not_served(home, text):
    """Check that the server and the commands refuse a home, and create no SQLite file."""
    had_file = home.database.exists()
    with pytest.raises(ConfigError, match=text) as raised:
        async with open_server(home, home.read_config(), SystemClock()):
            pass
    assert_no_secret(raised.value)
    for words in (["audit"], ["operator"], ["backup", home.folder.parent / "b.tar"]):
        with pytest.raises(ConfigError, match=text):
            invoke("server", *words, home.folder)
    assert home.database.exists() == had_file


async def test_a_home_is_refused_with_the_wrong_database_or_prefix(
    tmp_path, postgres, seaweedfs, database_url, storage_url
):
    home = init(tmp_path / "home", "--database", database_url, "--storage", storage_url)
    other_database, other_storage, empty = (
        postgres.create_database(),
        seaweedfs.create_prefix(),
        postgres.create_database(),
    )
    init(tmp_path / "other", "--database", other_database, "--storage", other_storage)
    text = home.config.read_text()
    for old, new, error in (
        (database_url, other_database, "belongs to another federation"),
        (database_url, empty, "holds no federation"),
        (storage_url, other_storage, "belongs to another database"),
        (storage_url, seaweedfs.create_prefix(), "has no federation.json"),
        ("storage =", "# storage =", "no storage is configured"),
        ("database =", "# database =", "there is no server database"),
    ):
        home.config.write_text(text.replace(old, new))
        await assert_not_served(home, error)
    assert list_targets(empty, storage_url)[0] == []


async def test_a_second_home_cannot_serve_local_files(tmp_path, database_url):
    home = init(tmp_path / "home", "--database", database_url)
    shutil.copytree(home.folder, tmp_path / "standby", ignore=shutil.ignore_patterns("state"))
    await assert_not_served(ServerHome(tmp_path / "standby"), "a standby needs shared storage")


async def test_a_restored_home_ignores_no_url_in_the_environment(tmp_path, database_url, storage_url, monkeypatch):
    home = init(tmp_path / "home", "--database", database_url, "--storage", storage_url)
    server("backup", tmp_path / "home.tar", home.folder)
    server("restore", tmp_path / "home.tar", tmp_path / "restored")
    monkeypatch.setenv("FOEDUS_STORAGE_URL", storage_url)
    await assert_not_served(ServerHome(tmp_path / "restored"), "files are in its home")
    monkeypatch.setenv("FOEDUS_DATABASE_URL", database_url)
    await assert_not_served(ServerHome(tmp_path / "restored"), "two databases")


def test_a_copied_prefix_is_accepted(tmp_path, seaweedfs, storage_url):
    home, copy_url = init(tmp_path / "home", "--storage", storage_url), seaweedfs.create_prefix()
    marker = ObjectClient.from_url(storage_url).get_bytes("federation.json")
    ObjectClient.from_url(copy_url).put_bytes("federation.json", marker)
    home.config.write_text(home.config.read_text().replace(storage_url, copy_url))
    assert server("audit", home.folder)["entries"] == 1


@pytest.mark.sample
@pytest.mark.parametrize(
    "line",
    ['database = ["{}"]', 'databse = "{}"', "database = {}", 'database = "{}', 'log_level = "{}"', 'limits = "{}"'],
)
def test_errors_in_the_configuration_do_not_show_a_password(tmp_path, line):
    home = init(tmp_path)
    home.config.write_text(home.config.read_text() + line.format(f"postgresql://u:{Postgres.PASSWORD}@db/foedus"))
    with pytest.raises(ConfigError) as raised:
        home.read_config()
    assert_no_secret(raised.value)


@pytest.mark.sample
@pytest.mark.parametrize(
    ("words", "text"),
    [
        ([f"postgresql://u:{Postgres.PASSWORD}@db/foedus"], "not a URL"),
        ([f"az://clinic:{Postgres.PASSWORD}@models"], "not a URL"),
        (["home", "--standby-address", "127.0.0.1:9"], "a standby needs both"),
    ],
)
def test_incomplete_options_are_refused(tmp_path, monkeypatch, words, text):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(FoedusError, match=text) as raised:
        init(*words)
    assert_no_secret(raised.value)
    assert list(tmp_path.iterdir()) == []
