"""What makes a checkpoint count: a signed list of its files. Needs no torch."""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Mapping
from typing import Annotated, BinaryIO

from pydantic import Field

from ....core.configuration import Settings, validate_json
from ....errors import ConfigError, Corrupt

KEY_BYTES = 32
MANIFEST = "manifest"  # the name of the file
BLOCK_BYTES = 1 << 20
_PLAIN = re.compile(r"[A-Za-z0-9._-]+")

Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]


class StoredFile(Settings):
    """A file's exact size and the hex SHA-256 of its content."""

    size: Annotated[int, Field(ge=0)]
    sha256: Sha256

    @staticmethod
    def from_file(file: BinaryIO) -> StoredFile:
        """Of what an open file holds."""
        digest, size = hashlib.sha256(), 0
        while block := file.read(BLOCK_BYTES):
            digest.update(block)
            size += len(block)
        return StoredFile(size=size, sha256=digest.hexdigest())

    def require(self, file: BinaryIO, name: str) -> None:
        """Raise Corrupt unless an open file holds just this."""
        found = StoredFile.from_file(file)
        if found != self:
            raise Corrupt(
                f"its file {name} has {found.size} bytes with SHA-256 {found.sha256[:12]}…, "
                f"not {self.size} with {self.sha256[:12]}…"
            )


class Manifest(Settings):
    """A checkpoint's own description.

    Attributes:
        job: the digest of the job that it belongs to.
        arrangement: of the ranks that wrote it.
        num_steps, num_seen, loss_sum, elapsed_seconds, clip_norm: as in ``Progress``.
        files: every file beside the manifest, by name.
    """

    job: Sha256
    arrangement: str
    num_steps: int
    num_seen: int
    loss_sum: float
    elapsed_seconds: float
    clip_norm: float | None
    files: Mapping[str, StoredFile]


def sign_manifest(manifest: Manifest, key: bytes) -> bytes:
    """The manifest as JSON, after a line with its HMAC-SHA-256.

    The key is the site's and does not lie beside the checkpoints: whoever can write there, but does not have it,
    cannot make ranks read what they have not written. That matters, since torch reads its own index with pickle.
    """
    body = manifest.model_dump_json().encode()
    return _mac(body, key).encode() + b"\n" + body


def verify_manifest(raw: bytes, key: bytes) -> Manifest:
    """Read what ``signed`` made.

    Raises:
        Corrupt: it was changed, or signed with another key.
    """
    mac, _, body = raw.partition(b"\n")
    if not hmac.compare_digest(mac, _mac(body, key).encode()):
        raise Corrupt("its manifest is not signed with this site's key")
    try:
        manifest = validate_json(Manifest, body.decode(), "the manifest")
    except (ConfigError, UnicodeDecodeError) as error:
        raise Corrupt(f"its manifest is malformed: {error}") from None
    for name in manifest.files:
        if not _PLAIN.fullmatch(name) or name in {".", ".."}:
            raise Corrupt(f"its manifest names a file {name[:80]!r}")
    return manifest


def _mac(body: bytes, key: bytes) -> str:
    return hmac.new(key, body, hashlib.sha256).hexdigest()
