"""The object client and the bulk copies, against a real SeaweedFS."""

import asyncio
import hashlib
import os
import ssl
import sys
import time
import traceback
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
from foedus.errors import ConfigError, Corrupt, NotFound, StorageUnavailable
from foedus.privacy.pki.certificates import issue, new_authority, new_key_pem, new_request
from foedus.privacy.pki.identity import Identity
from foedus.server.storage.database import Store
from foedus.server.storage.objects.bulk import download_state, upload_state
from foedus.server.storage.objects.catalog import Catalog
from foedus.server.storage.objects.client import PART_BYTES, ObjectClient
from services import reserve_port

pytestmark = pytest.mark.slow


@pytest.fixture
def client(storage_url):
    return ObjectClient.from_url(storage_url)


def put(client, folder, content):
    (folder / "in").write_bytes(content)
    return client.put("a/b", folder / "in")


@pytest.mark.parametrize("size", [0, 5, PART_BYTES, 2 * PART_BYTES + 3])
def test_file_round_trip(client, tmp_path, size):
    content = os.urandom(size)
    stored = put(client, tmp_path, content)
    assert (stored.num_bytes, stored.sha256) == (size, hashlib.sha256(content).hexdigest())
    client.get(stored, tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == content
    assert client.list("a") == {"a/b": size}
    client.delete(["a/b", "a/never-written"])
    assert client.list() == {}


@pytest.mark.parametrize("content", [b"modeL", b"mod", b"model and more", None])
def test_damaged_or_missing_object_is_named_and_leaves_no_file(client, tmp_path, content):
    stored = put(client, tmp_path, b"model")
    client.delete([stored.key]) if content is None else client.put_bytes(stored.key, content)
    with pytest.raises(Corrupt, match=rf"s3://foedus/test\d+/a/b is {'damaged' if content else 'missing'}"):
        client.get(stored, tmp_path / "out")
    assert list(tmp_path.iterdir()) == [tmp_path / "in"]


def test_wrong_digest_and_missing_key_are_errors(client, tmp_path):
    put(client, tmp_path, b"model")
    with pytest.raises(Corrupt, match="is damaged"):
        client.put("c", tmp_path / "in", "0" * 64)
    with pytest.raises(NotFound):
        client.get_bytes("d")


@pytest.mark.parametrize("fault", ["key", "secret", "bucket", "endpoint"])
def test_check_names_the_cause_and_no_secret(seaweedfs, storage_url, fault):
    with ExitStack() as stack:
        old, new, kind, text = {
            "key": (seaweedfs.KEY, "unknown-key", ConfigError, "denied .InvalidAccessKeyId"),
            "secret": (seaweedfs.SECRET, f"{seaweedfs.SECRET}x", ConfigError, "denied .SignatureDoesNotMatch"),
            "bucket": ("@foedus", "@absent", ConfigError, "bucket of s3://absent/.* does not exist"),
            "endpoint": (f":{seaweedfs.port}", f":{reserve_port(stack)}", StorageUnavailable, "connection was refused"),
        }[fault]
        with pytest.raises(kind, match=text) as caught:
            ObjectClient.from_url(storage_url.replace(old, new)).check()
    assert caught.value.hint
    assert seaweedfs.SECRET not in "".join(traceback.format_exception(caught.value))


def test_url_settings_override_the_environment(storage_url, monkeypatch):
    with ExitStack() as stack:
        unused = f"http://127.0.0.1:{reserve_port(stack)}"
        for name in ("ENDPOINT", "ENDPOINT_URL", "ENDPOINT_URL_S3", "METADATA_ENDPOINT"):
            monkeypatch.setenv(f"AWS_{name}", unused)
        for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "BUCKET"):
            monkeypatch.setenv(f"AWS_{name}", "other")
        client = ObjectClient.from_url(storage_url)
        client.check()
        assert client.list() == {}


def test_missing_extra_is_named(storage_url, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(ConfigError, match="obstore") as caught:
        ObjectClient.from_url(storage_url)
    assert "foedus[s3]" in caught.value.hint


async def test_private_ca_is_trusted_only_if_named(seaweedfs, storage_url, tmp_path):
    (ca_key, ca), key = new_authority("storage", time.time(), 3600), new_key_pem()
    identity = Identity("storage", "server", "s3")
    certificate = issue(ca_key, ca, new_request(key, "s3"), identity, time.time(), 600, ["127.0.0.1"])
    (tmp_path / "ca.pem").write_bytes(ca)
    (tmp_path / "server.pem").write_bytes(key + certificate)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "server.pem")
    writers = []

    async def copy(reader, writer):
        writers.append(writer)
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def forward(reader, writer):
        inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", seaweedfs.port)
        await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

    with closing(await asyncio.start_server(forward, "127.0.0.1", 0, ssl=context)) as proxy:
        url = storage_url.replace(seaweedfs.endpoint, f"https://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        with pytest.raises(ConfigError, match=r"certificate .* is not trusted"):
            await asyncio.to_thread(ObjectClient.from_url(url).check)
        trusting = ObjectClient.from_url(f"{url}&ca_file={tmp_path / 'ca.pem'}")
        await asyncio.to_thread(trusting.put_bytes, "a", b"model")
        assert await asyncio.to_thread(trusting.get_bytes, "a") == b"model"
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(0)


def test_state_is_uploaded_and_downloaded_without_its_working_files(client, tmp_path):
    model = f"blobs/{hashlib.sha256(b'model').hexdigest()}"
    kept = {
        model: b"model",
        "inbox/r/1/a.part": b"update",
        "inbox/r/1/a~sums": b"sums",
        "committee-locks/r.json": b"{}",
    }
    kept |= {
        "inbox/r/1/~parcels/ab": b"message",
        "inbox/r/1/~parcels/ab.label": b"label",
        "inbox/r/1/~parcels/c.taken": b"",
    }
    working = ["blobs/r-1.part", "inbox/r/1/b~12.part", "inbox/r/1/a~decoded", "inbox/r/1/~job-1/0", "foedus.db"]
    for name, content in (kept | dict.fromkeys(working, b"x")).items():
        (tmp_path / "old" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "old" / name).write_bytes(content)
    with closing(Store(tmp_path / "db")) as store:
        upload_state(Catalog(store), client, tmp_path / "old")
        entries, new = Catalog(store).read(), tmp_path / "new"
        assert download_state(entries, client, new) == {}
        assert {str(path.relative_to(new)): path.read_bytes() for path in new.rglob("*") if path.is_file()} == kept
        assert list(download_state({model: replace(entries[model], key="gone")}, client, new)) == [model]

        before = client.list()
        (tmp_path / "old" / model).write_bytes(b"damaged")
        with pytest.raises(Corrupt, match=model):
            upload_state(Catalog(store), client, tmp_path / "old")
        assert client.list() == before
