"""Strict S3 buckets and Google Cloud Storage, as proxies in front of SeaweedFS, and Azure Blob Storage on Azurite."""

import base64
import os
import re
import traceback
from urllib.parse import quote

import pytest
from foedus.core.clock import SystemClock
from foedus.errors import ConfigError, NotFound, StorageUnavailable
from foedus.server.commands.init import initialise
from foedus.server.hosting.rotation import Credentials
from foedus.server.storage.objects.client import PART_BYTES, ObjectClient
from object_gateway import Gateway, GoogleGateway, refuse
from services import Azurite, SeaweedFS

pytestmark = pytest.mark.slow

KMS_KEY = "arn:aws:kms:eu-central-1:123456789012:key/1234abcd-12ab"


@pytest.fixture(scope="module")
def backing():
    with SeaweedFS(authenticates=False) as server:
        yield server


@pytest.fixture(scope="module")
def azurite():
    with Azurite() as server:
        yield server


@pytest.fixture
def google(backing, tmp_path):
    with GoogleGateway(backing, tmp_path / "key.json") as gateway:
        yield gateway


@pytest.fixture(params=["azurite", "google"])
def service(request):
    return request.getfixturevalue(request.param)


def put(client, folder, content):
    (folder / "in").write_bytes(content)
    return client.put("a/b", folder / "in")


@pytest.mark.parametrize("size", [0, 5, 2 * PART_BYTES + 3])
def test_file_round_trip(service, tmp_path, size):
    client, content = ObjectClient.from_url(service.create_prefix()), os.urandom(size)
    client.check()
    client.get(put(client, tmp_path, content), tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == content
    assert client.list("a") == client.list() == {"a/b": size}
    with pytest.raises(NotFound):
        client.get_bytes("a/c")


def test_missing_objects_do_not_keep_others_from_being_deleted(service):
    client, keys = ObjectClient.from_url(service.create_prefix()), [f"a/{number}" for number in range(300)]
    for key in ["kept", *keys[5::20]]:
        client.put_bytes(key, b"x")
    client.delete(keys)
    assert client.list() == {"kept": 1}


def test_azure_names_a_wrong_key_and_a_missing_container(azurite):
    url, other = azurite.create_prefix(), base64.b64encode(b"another key!").decode()
    for wrong, cause in (
        (url.replace(quote(azurite.KEY, safe=""), other), "was denied"),
        (url.replace(f"@{azurite.CONTAINER}", "@absent"), "container of az://absent/.* does not exist"),
    ):
        client = ObjectClient.from_url(wrong)
        for request in (client.check, lambda client=client: client.get_bytes("a")):
            with pytest.raises(ConfigError, match=cause) as caught:
                request()
            shown = "".join(traceback.format_exception(caught.value))
            assert other not in shown
            assert azurite.KEY[:8] not in shown


def test_azure_url_overrides_the_environment(azurite, monkeypatch):
    for name, value in {"ACCOUNT_NAME": "other", "ACCOUNT_KEY": "b3RoZXI=", "TOKEN": "other"}.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"{azurite.endpoint}-other")
    client = ObjectClient.from_url(azurite.create_prefix())
    client.check()
    assert client.list() == {}


def test_running_server_takes_up_a_replaced_key_file(google, tmp_path):
    options = {"federation": "f", "address": "127.0.0.1:1", "listen": None, "clock": SystemClock()}
    home = initialise(tmp_path / "home", storage=google.create_prefix(), **options)
    credentials = Credentials(home, home.read_config())
    google.rotate()
    with pytest.raises(ConfigError, match=r"denied \(AuthenticationRequired"):
        credentials.client.list()
    credentials.reload()
    assert list(credentials.client.list()) == ["federation.json"]


@pytest.mark.parametrize(
    "refusal",
    [refuse(400, "NotImplemented"), refuse(400, "MalformedXML"), refuse(501, "NotImplemented"), (405, ""), (404, "")],
    ids=["400", "malformed", "501", "405", "404"],
)
def test_store_without_bulk_deletion_is_asked_for_it_once(backing, refusal):
    with Gateway(backing) as gateway:
        gateway.rule = lambda request: refusal if "delete" in request.query else gateway.refuse_missing(request)
        client = ObjectClient.from_url(gateway.create_prefix())
        client.check()
        gateway.requests.clear()
        for key in "abc":
            client.put_bytes(key, b"x")
        client.delete(["missing", "a", "c"])
        assert client.list() == {"b": 1}
        assert not any("delete" in request.query for request in gateway.requests)


def test_outage_does_not_turn_off_bulk_deletion(backing):
    with Gateway(backing, lambda _: refuse(503, "SlowDown")) as gateway:
        client = ObjectClient.from_url(gateway.create_prefix())
        with pytest.raises(StorageUnavailable, match="503 SlowDown"):
            client.delete("ab")
        gateway.rule = lambda _: None
        client.delete("ab")
        assert {request.method for request in gateway.requests} == {"POST"}


def test_missing_permission_to_delete_is_named(backing):
    def deny(request):  # Amazon S3 answers a bulk deletion with HTTP 200 and an error for each object
        if "delete" in request.query:
            key = re.search("<Key>.*</Key>", request.body.decode())[0]
            return 200, f"<DeleteResult><Error>{key}<Code>AccessDenied</Code><Message/></Error></DeleteResult>"
        return refuse(403, "AccessDenied") if request.method == "DELETE" else None

    with Gateway(backing, deny) as gateway, pytest.raises(ConfigError, match=r"deleting from .* denied \(AccessDenied"):
        ObjectClient.from_url(gateway.create_prefix()).check()


@pytest.mark.parametrize(
    ("options", "demanded"),
    [
        ("encryption=AES256", {"x-amz-server-side-encryption": "AES256"}),
        (
            f"encryption=aws:kms&kms_key={KMS_KEY}",
            {"x-amz-server-side-encryption": "aws:kms", "x-amz-server-side-encryption-aws-kms-key-id": KMS_KEY},
        ),
    ],
    ids=["AES256", "kms"],
)
def test_policy_that_demands_encryption_is_met_by_the_option_in_the_hint(backing, tmp_path, options, demanded):
    def enforce(request):
        if request.begins_upload and any(request.headers[name] != value for name, value in demanded.items()):
            return refuse(403, "AccessDenied")
        return None

    with Gateway(backing, enforce) as gateway:
        url = gateway.create_prefix()
        with pytest.raises(ConfigError, match="denied") as caught:
            ObjectClient.from_url(url).check()
        assert options.removesuffix(KMS_KEY) in caught.value.hint
        client = ObjectClient.from_url(f"{url}&{options}")
        client.check()
        put(client, tmp_path, bytes(PART_BYTES + 1))
        assert client.list() == {"a/b": PART_BYTES + 1}


def test_bucket_that_demands_checksums_is_met_by_the_option_in_the_hint(backing, tmp_path):
    def enforce(request):  # as with Object Lock
        is_bare = request.method == "PUT" and "x-amz-checksum-sha256" not in request.headers
        return refuse(400, "InvalidRequest") if is_bare else None

    with Gateway(backing, enforce) as gateway:
        url = gateway.create_prefix()
        with pytest.raises(ConfigError, match="InvalidRequest") as caught:
            ObjectClient.from_url(url).check()
        assert "checksum=sha256" in caught.value.hint
        client = ObjectClient.from_url(f"{url}&checksum=sha256")
        client.check()
        put(client, tmp_path, bytes(PART_BYTES + 1))
        assert client.list() == {"a/b": PART_BYTES + 1}
