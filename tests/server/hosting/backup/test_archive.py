"""Backups are consistent and private, and bad archives, targets and disks get clear errors and lose nothing."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import io
import json
import os
import shutil
import sqlite3
import subprocess
import tarfile
from contextlib import closing

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.core.clock import SystemClock
from foedus.errors import ConfigError, Corrupt, DiskFull, SchemaTooNew, StoreError, TokenRefused
from foedus.privacy.pki.certificates import new_key_pem
from foedus.server.commands.init import initialise
from foedus.server.config import ServerHome
from foedus.server.hosting.backup import archive, snapshot
from foedus.server.hosting.backup.restore import restore_backup
from foedus.server.hosting.backup.snapshot import create_backup
from foedus.server.storage.audit_log import verify_audit_log
from foedus.server.storage.database import Store
from foedus.server.storage.records import ALIVE, RunState
from foedus.server.storage.registry import Registry
from foedus.server.storage.runs import RunRecords
from loopback import loopback, plan, update_bytes

CLOCK = SystemClock()
MODEL = bytes(range(256)) * 40
BLOB = f"state/blobs/{hashlib.sha256(MODEL).hexdigest()}"


@pytest.fixture
def home(tmp_path):
    home = initialise(tmp_path / "home", federation="hearts", address="127.0.0.1:8443", listen=None, clock=CLOCK)
    (home.folder / BLOB).write_bytes(MODEL)
    with closing(Store(home.database)) as store:
        RunRecords(store, CLOCK).create(plan(), BLOB[-64:], "run1")
    return home


@pytest.fixture
def file(home, tmp_path):
    create_backup(home, tmp_path / "backup.tar", CLOCK)
    return tmp_path / "backup.tar"


def read_tree(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def rewrite(file, change):
    """Apply ``change`` to the archive's files, and give them matching digests."""
    with tarfile.open(file) as tar:
        members = {member.name: tar.extractfile(member).read() for member in tar if member.name != "SHA256SUMS"}
    change(members)
    sums = "".join(f"{hashlib.sha256(data or b'').hexdigest()}  {name}\n" for name, data in members.items())
    with tarfile.open(file, "w") as tar:
        for name, data in {**members, "SHA256SUMS": sums.encode()}.items():
            info = tarfile.TarInfo(name)
            if data is None:
                info.type, info.linkname = tarfile.SYMTYPE, "../../outside"
            info.size = len(data or b"")
            tar.addfile(info, io.BytesIO(data or b""))


def assert_refused(file, error, text):
    before = read_tree(file.parent)
    with pytest.raises(error, match=text):
        restore_backup(file, ServerHome(file.parent / "new"), CLOCK)
    assert read_tree(file.parent) == before


def test_commands_round_trip_with_private_files(home, tmp_path):
    def invoke(*words):
        return json.loads(CliRunner().invoke(root, ["server", *map(str, words), "--json"]).stdout)["data"]

    with closing(Store(home.database)) as store:
        secret, _ = Registry(store, CLOCK).invite("anna", "site", lifetime_seconds=3600, approved=True)
    (home.blobs / "upload.part").touch()
    file, new = tmp_path / "b.tar", ServerHome(tmp_path / "a new home")
    written, restored = invoke("backup", file, home.folder), invoke("restore", file, new.folder)
    assert (written["federation"], written["bytes"]) == ("hearts", file.stat().st_size)
    assert (restored["runs"], restored["cancelled_invitations"]) == (["run1"], ["anna"])
    assert {path.stat().st_mode & 0o077 for path in (file, new.folder, *new.folder.rglob("*"))} == {0}
    before, after = read_tree(home.folder), read_tree(new.folder)
    same = [name for name in before if "foedus.db" not in name and not name.endswith(".part")]
    assert sorted(after) == sorted([*same, "lock", "state/foedus.db"])
    assert all(before[name] == after[name] for name in same)
    with closing(Store(new.database)) as store:
        assert verify_audit_log(store, written["audit_digest"])[1] != written["audit_digest"]
        with pytest.raises(TokenRefused):  # it may have been used after the backup
            Registry(store, CLOCK).redeem(secret, request_pem="", key_sha256=new_key_pem().hex(), origin="")


def test_standard_tools_verify_a_backup(file, tmp_path):
    (folder := tmp_path / "unpacked").mkdir()
    subprocess.run(["tar", "xf", file], cwd=folder, check=True)
    program = ["shasum", "-a", "256"] if shutil.which("shasum") else ["sha256sum"]  # macOS 14 has only the first
    subprocess.run([*program, "--check", "--strict", "--quiet", "SHA256SUMS"], cwd=folder, check=True)


def test_damage_to_any_member_is_detected(file):
    original = file.read_bytes()
    with tarfile.open(file) as tar:
        members = tar.getmembers()
    for member in members:
        for offset in (member.offset + 3, member.offset_data + member.size // 2):
            file.write_bytes(original[:offset] + bytes([original[offset] ^ 0x81]) + original[offset + 1 :])
            assert_refused(file, (Corrupt, ConfigError), "damaged")
            file.write_bytes(original[:offset])
            assert_refused(file, (Corrupt, ConfigError), "damaged")


@pytest.mark.parametrize(
    "name", ["../outside", "operator/../../outside", "state/inbox/../../../../outside", "ABSOLUTE", ".bashrc", "lock"]
)
def test_a_path_outside_the_home_is_refused(file, name):
    rewrite(file, lambda members: members.update({name.replace("ABSOLUTE", str(file.parent / "outside")): b"x"}))
    assert_refused(file, Corrupt, "not a file of a server home")


@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        (lambda members: members.update({"operator/link": None}), Corrupt, "not a file of a server home"),
        (lambda members: members.pop("authority.key"), Corrupt, "'authority.key' is missing"),
        (lambda members: members.pop("foedus-backup.json"), ConfigError, "not a foedus backup"),
        (lambda members: members.update({"foedus-backup.json": b"[]"}), ConfigError, "not a foedus backup"),
        (lambda members: members.update({"foedus-backup.json": b'{"format": 2}'}), SchemaTooNew, "format 2"),
        (lambda members: members.update({"state/foedus.db": b"text" * 999}), Corrupt, "not a database"),
    ],
)
def test_foreign_archives_are_refused(file, change, error, text):
    rewrite(file, change)
    assert_refused(file, error, text)


def test_a_newer_database_is_refused(file):
    def change(members):  # bytes 60 to 63 hold SQLite's user_version
        members["state/foedus.db"] = members["state/foedus.db"][:62] + b"\1\0" + members["state/foedus.db"][64:]

    rewrite(file, change)
    assert_refused(file, SchemaTooNew, "schema version 256")


def test_restore_never_replaces_a_home(home, file):
    before = read_tree(file.parent)
    with pytest.raises(ConfigError, match="already holds a server home"):
        restore_backup(file, home, CLOCK)
    with pytest.raises(ConfigError, match="is not empty"):
        restore_backup(file, ServerHome(file.parent), CLOCK)
    assert read_tree(file.parent) == before
    lock = home.lock()
    with pytest.raises(StoreError, match="another process is using"):
        restore_backup(file, home, CLOCK)
    os.close(lock)


def test_restore_fills_an_empty_volume_after_an_interrupted_attempt(file, tmp_path):
    new = ServerHome(tmp_path / "volume")
    for name in ("lost+found", ".restoring/state"):
        (new.folder / name).mkdir(parents=True)
    restore_backup(file, new, CLOCK)
    assert (new.folder / BLOB).read_bytes() == MODEL
    assert not (new.folder / ".restoring").exists()


def test_backup_refuses_bad_paths(home, file, tmp_path):
    before = read_tree(tmp_path)
    for source, target, text in (
        (home, file, "already exists"),
        (home, home.folder / "b.tar", "inside the server's home"),
        (home, tmp_path / "none/b.tar", "not a writable folder"),
        (ServerHome(tmp_path / "none"), tmp_path / "b.tar", "not a server home"),
    ):
        with pytest.raises(ConfigError, match=text):
            create_backup(source, target, CLOCK)
    assert read_tree(tmp_path) == before


def test_backup_reports_damaged_and_missing_models(home, tmp_path):
    (home.folder / BLOB).write_bytes(MODEL[:-1])
    with pytest.raises(Corrupt, match="is damaged"):
        create_backup(home, tmp_path / "b.tar", CLOCK)
    (home.folder / BLOB).unlink()
    with pytest.raises(Corrupt, match="is missing"):
        create_backup(home, tmp_path / "b.tar", CLOCK)
    assert list(tmp_path.iterdir()) == [home.folder]
    with closing(Store(home.database)) as store:
        RunRecords(store, CLOCK).move("run1", RunState.STOPPED, allowed=ALIVE)
    assert create_backup(home, tmp_path / "b.tar", CLOCK).missing == [BLOB]


def test_a_full_disk_leaves_nothing(home, file, tmp_path, monkeypatch):
    class Full(io.FileIO):
        def write(self, data):
            if len(data) >= len(MODEL):
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data)

    monkeypatch.setattr(archive, "_create", lambda path: Full(path, "x"))
    assert_refused(file, DiskFull, "no space left")
    with pytest.raises(DiskFull, match="no space left"):
        create_backup(home, tmp_path / "b.tar", CLOCK)
    assert sorted(tmp_path.iterdir()) == [file, home.folder]


@pytest.mark.parametrize(
    ("step", "call", "rounds"), [("_open_files", 1, 3), ("_open_files", 2, 3), ("write_archive", 1, 1)]
)
async def test_backup_is_consistent_while_rounds_commit(tmp_path, monkeypatch, step, call, rounds):
    """Two rounds commit during a step of the backup, and the server deletes the models that they replace."""
    async with loopback(tmp_path) as local:
        site, loop = local.site("a"), asyncio.get_running_loop()
        await site.connect()
        run = await local.submit(plan(rounds=9, cohort={"count": 1}, server_optimizer={"name": "fedadam"}))
        pending = [await site.hear("assignment")]

        async def commit(count):
            for _ in range(count):
                await site.upload(pending.pop(), update_bytes(1.0))
                pending.append(await site.hear("assignment"))

        original, calls = getattr(snapshot, step), []

        def delayed(*arguments):
            calls.append(step)
            if len(calls) == call:
                asyncio.run_coroutine_threadsafe(commit(2), loop).result()
            return original(*arguments)

        await commit(1)
        monkeypatch.setattr(snapshot, step, delayed)
        await asyncio.to_thread(create_backup, local.home, tmp_path / "b.tar", CLOCK)
        assert local.fed.rounds.num_done(run) == 3
    restore_backup(tmp_path / "b.tar", new := ServerHome(tmp_path / "new"), CLOCK)
    with closing(sqlite3.connect(new.database)) as db:
        sql = "SELECT number, model_sha256, optimizer_sha256 FROM rounds WHERE state = 'evaluated' ORDER BY 1 DESC"
        number, *digests = db.execute(sql).fetchone()
    assert number in (1, rounds)
    assert [hashlib.sha256((new.blobs / digest).read_bytes()).hexdigest() for digest in digests] == digests
