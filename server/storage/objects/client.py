"""Blocking client of an object store. It fails quickly, and leaves long retries to its caller.

Errors quote only a reply's status and code, because its text can contain the credentials.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ....core.files import atomic_write, storage_errors
from ....errors import ConfigError, Corrupt, FoedusError, NotFound, StorageUnavailable
from .location import SERVICES, Location, parse_location
from .stores import open_store

if TYPE_CHECKING:
    from obstore.store import AzureStore, GCSStore, S3Store

PART_BYTES = 8 << 20  # a larger file is uploaded in parts
MAX_PARTS = 10_000  # the limit of S3 and of Google Cloud Storage
PARTS_IN_FLIGHT = 2
CHUNK_BYTES = 1 << 20
SILENCE_SECONDS = 30  # a request fails after this long without an answer
MAX_PATIENCE = 5
REPAIR_HINT = "restore the object from the bucket's versions or a backup"
WRITING = "writing"
# Codes of HTTP 400 that a slow or broken transfer causes.
_TRANSIENT = re.compile(r"Timeout|IncompleteBody|BadDigest|Mismatch|InvalidPart|InvalidBlockList|Throttl|SlowDown")
_CAUSES = {
    "ConnectionRefused": "the connection was refused",
    "TimedOut": "no answer",
    "dns error": "the host name is unknown",
    "InvalidMessage": "the endpoint does not speak TLS",
}
_UPLOAD_HINT = (
    "if the bucket demands encryption or checksums, add encryption=AES256, encryption=aws:kms&kms_key=KEY or "
    "checksum=sha256 to the storage URL"
)


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object's key below the prefix, its size and its hex SHA-256."""

    key: str
    num_bytes: int
    sha256: str


class ObjectClient:
    """Thread-safe access to the objects below one prefix. Creating it sends no request.

    Every method may raise ``StorageUnavailable`` if the service fails or cannot be reached, and ``ConfigError`` if it
    rejects the credentials or the request, lacks the bucket or has an untrusted certificate.

    Raises:
        ConfigError: obstore is not installed.
    """

    def __init__(self, location: Location) -> None:
        self.location = location
        self._stores = {(0, True): open_store(location, SILENCE_SECONDS)}
        self._deletes_in_bulk = location.scheme == "s3"

    @staticmethod
    def from_url(url: str) -> ObjectClient:
        """Return the client for a ``storage`` URL, or raise ConfigError."""
        return ObjectClient(parse_location(url))

    def set_url(self, url: str) -> None:
        """Use another URL of the same prefix for further requests, or raise ConfigError."""
        store = open_store(location := parse_location(url), SILENCE_SECONDS)
        self.location, self._stores = location, {(0, True): store}

    def check(self) -> None:
        """Write, read, list and delete a small object, to verify the settings and the permissions."""
        key, content = f"checks/{secrets.token_hex(8)}", secrets.token_bytes(16)
        self.list("checks")  # first, because some services create a missing bucket on a write
        self.put_bytes(key, content)
        read = self.get_bytes(key)
        self.delete([key])
        if read != content:
            raise Corrupt(f"the object store {self.location} returned other bytes than were written")

    def put(self, key: str, path: Path, sha256: str | None = None, patience: int = 0) -> StoredObject:
        """Upload a file atomically.

        The time limit of a request includes sending its part, which a slow link may exceed. Each level of ``patience``
        doubles the limit, up to ``MAX_PATIENCE``.

        Raises:
            Corrupt: The file does not have the digest ``sha256``. The caller should delete the object.
            StoreError: The file cannot be read.
        """
        store = self._get_store(min(patience, MAX_PATIENCE))
        digest, unreadable = hashlib.sha256(), list[OSError]()

        def read_parts() -> Iterator[bytes]:
            try:
                while part := file.read(part_bytes):
                    digest.update(part)
                    yield part
            except OSError as error:  # obstore would report it as its own
                unreadable.append(error)

        with storage_errors(f"reading {path}"), path.open("rb") as file:
            size = path.stat().st_size
            part_bytes = max(PART_BYTES, -(-size // MAX_PARTS))
            with self._translate_errors(WRITING):
                if size <= part_bytes:
                    store.put(key, b"".join(read_parts()), use_multipart=False)
                else:
                    store.put(key, read_parts(), chunk_size=part_bytes, max_concurrency=PARTS_IN_FLIGHT)
            if unreadable:
                raise unreadable[0]
            stored = StoredObject(key, file.tell(), digest.hexdigest())
        if sha256 is not None and stored.sha256 != sha256:
            raise Corrupt(f"{path} is damaged: its digest is {stored.sha256[:12]}…, expected {sha256[:12]}…")
        return stored

    def put_bytes(self, key: str, content: bytes) -> None:
        """Write a small object."""
        with self._translate_errors(WRITING):
            self._get_store().put(key, content, use_multipart=False)

    def get_bytes(self, key: str) -> bytes:
        """Return a small object, or raise NotFound."""
        with self._translate_errors("reading", key):
            return bytes(self._get_store().get(key).bytes())

    def stream(self, stored: StoredObject) -> Iterator[bytes]:
        """Yield an object in chunks. Raise Corrupt if it is missing or, after the last chunk, damaged."""
        digest, size = hashlib.sha256(), 0
        with self._require_object(stored.key):
            for chunk in self._get_store().get(stored.key).stream(CHUNK_BYTES):
                digest.update(chunk)
                if (size := size + len(chunk)) > stored.num_bytes:
                    break
                yield chunk
        if digest.hexdigest() != stored.sha256:
            raise Corrupt(
                f"the object {self.describe(stored.key)} is damaged: expected {stored.num_bytes} bytes with the digest "
                f"{stored.sha256[:12]}…",
                hint=REPAIR_HINT,
            )

    def get(self, stored: StoredObject, path: Path) -> None:
        """Download an object to ``path``, atomically and durably, or raise Corrupt if it is missing or damaged."""
        with atomic_write(path) as file:
            file.writelines(self.stream(stored))

    def list(self, folder: str = "") -> dict[str, int]:
        """Return the size of each object whose key begins with ``folder/``, by key."""
        with self._translate_errors("listing"):
            return {meta["path"]: meta["size"] for batch in self._get_store().list(folder or None) for meta in batch}

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects. Missing ones are ignored."""
        if not (doomed := [*keys]):
            return
        if self._deletes_in_bulk:
            # Some S3-compatible stores and proxies lack DeleteObjects, and each refuses it with another error.
            with suppress(ConfigError), self._translate_errors("deleting from"):
                self._get_store().delete(doomed)
                return
        self._delete_existing(doomed)
        self._deletes_in_bulk = False

    def describe(self, key: str) -> str:
        """Return an object's URL."""
        return f"{self.location.name}/{key}"

    def _get_store(self, patience: int = 0, *, bulk_delete: bool = True) -> S3Store | AzureStore | GCSStore:
        stores, kind = self._stores, (patience, bulk_delete)  # ``set_url`` may replace them meanwhile
        if kind not in stores:
            stores[kind] = open_store(self.location, SILENCE_SECONDS * 2**patience, bulk_delete=bulk_delete)
        return stores[kind]

    def _delete_existing(self, keys: Sequence[str]) -> None:
        # Outside Amazon S3, a missing object is an error, which may keep the others from being deleted.
        with suppress(NotFound), self._translate_errors("deleting from", keys[0]):
            self._get_store(bulk_delete=False).delete(keys)
            return
        if half := len(keys) // 2:
            self._delete_existing(keys[:half])
            self._delete_existing(keys[half:])

    @contextmanager
    def _require_object(self, key: str) -> Iterator[None]:
        try:
            with self._translate_errors("reading", key):
                yield
        except NotFound:
            raise Corrupt(f"the object {self.describe(key)} is missing", hint=REPAIR_HINT) from None

    @contextmanager
    def _translate_errors(self, action: str, key: str | None = None) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError) as error:
            failure = explain_failure(error, self.location, action, key)
        else:
            return
        # Raised outside the handler, so that it has no context: the service's reply can quote the credentials.
        raise failure from None


def explain_failure(error: Exception, where: Location, action: str, key: str | None) -> FoedusError:
    """Return the error to raise for a failed request. A missing object is NotFound only if ``key`` names it."""
    text, service = str(error), SERVICES[where.scheme]
    # The second forms are those of one object in a bulk deletion.
    status = _search(r"(?:status(?: code)?|\(code): (\d{3})", text)
    code = _search(r"<Code>([\w.]{1,64})</Code>", text) or _search(r"\(code: ([A-Za-z]{1,64})\)", text)
    is_s3_upload = where.scheme == "s3" and action == WRITING
    if code in ("NoSuchBucket", "ContainerNotFound") or (status == "404" and key is None and code != "NoSuchUpload"):
        return ConfigError(
            f"the {service.bucket} of {where} does not exist", hint="create it, or correct the storage URL"
        )
    if key is not None and (status == "404" or isinstance(error, FileNotFoundError)):
        return NotFound(f"there is no object {where.name}/{key}")
    if status in ("401", "403") or code in ("AccessDenied", "InvalidToken", "ExpiredToken"):
        hint = f"check {service.secret}, its permissions on the {service.bucket} and this machine's clock"
        if is_s3_upload and code == "AccessDenied":
            hint = f"check that the access key may write to the prefix; {_UPLOAD_HINT}"
        return ConfigError(f"{action} {where} was denied ({code or status})", hint=hint)
    if where.scheme == "s3" and (
        code in ("PermanentRedirect", "AuthorizationHeaderMalformed") or "BareRedirect" in text
    ):
        return ConfigError(f"{where} is not in the region {where.region}", hint="set region in the storage URL")
    if problem := _search(r"InvalidCertificate\(\s*(\w+)", text):
        return ConfigError(
            f"the TLS certificate of {where} is not trusted ({problem})",
            hint="for a private CA, add ca_file=PATH to the storage URL",
        )
    reply = f"HTTP {status} {code}".strip() if status else code
    if status in ("405", "501") or (status == "400" and code and not _TRANSIENT.search(code)):
        hint = "check the endpoint and the other options of the storage URL"
        return ConfigError(
            f"{action} {where} was refused ({reply})", hint=f"{hint}; {_UPLOAD_HINT}" if is_s3_upload else hint
        )
    cause = reply or next((cause for sign, cause in _CAUSES.items() if sign in text), "the connection broke")
    return StorageUnavailable(
        f"{action} {where} failed: {cause}", hint="check that the object store is running at this endpoint"
    )


def _search(pattern: str, text: str) -> str:
    return match[1] if (match := re.search(pattern, text)) else ""
