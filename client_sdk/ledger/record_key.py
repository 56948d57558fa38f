"""The secret with which a site splits its records and hashes their keys. It is stored beside the ledger."""

from __future__ import annotations

import hmac
import json
import os
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ...core.files import private_folder, storage_errors, sync_folder, write_private
from ...errors import Corrupt
from ..config import LedgerSettings


@dataclass(frozen=True, slots=True)
class RecordKey:
    """A site's secret.

    Attributes:
        keeps_public_splits: The ledger is older than the key. Its records have been used under the splits of a public
            seed, and new splits would expose trained records to evaluation.
    """

    secret: bytes = field(repr=False)
    keeps_public_splits: bool

    @property
    def split_secret(self) -> bytes:
        """The argument of ``use_split_secret``."""
        if self.keeps_public_splits:
            return b""
        return hmac.digest(self.secret, b"foedus/splits", "sha256")

    @property
    def hash_key(self) -> bytes:
        """The key under which the keys of records are stored."""
        return hmac.digest(self.secret, b"foedus/members", "sha256")


def open_record_key(folder: Path, site_key: Path | None = None, *, keeps_public_splits: bool = False) -> RecordKey:
    """Return the key in a ledger's folder, and create it if there is none.

    A new key is derived from the site's private key, so a restored site splits its records as it did before.

    Raises:
        Corrupt, StoreError: The file is damaged or cannot be written.
    """
    path = folder / "records.key"
    with storage_errors(f"reading {path}"):
        if not path.exists():
            _create(path, site_key, keeps_public_splits=keeps_public_splits)
        content = path.read_bytes()
    with suppress(ValueError, KeyError, TypeError):
        fields = json.loads(content)
        key = RecordKey(bytes.fromhex(fields["secret"]), bool(fields["keeps_public_splits"]))
        if len(key.secret) == 32:
            return key
    raise Corrupt(
        f"the key in {path} is damaged",
        hint="restore it from a backup; if you delete it instead, unseeded splits of the site's records change",
    )


def read_split_secret(home: Path, place: LedgerSettings) -> bytes:
    """Return the secret with which a site splits its records. Raises like ``open_record_key``."""
    return open_record_key(home / place.folder, home / "key.pem").split_secret  # a SiteHome would import grpc


def _create(path: Path, site_key: Path | None, *, keeps_public_splits: bool) -> None:
    secret = secrets.token_hex(32)
    if site_key is not None and site_key.exists():
        secret = hmac.digest(site_key.read_bytes(), b"foedus/records", "sha256").hex()
    ledger = private_folder(path.parent) / "ledger"
    has_charges = ledger.exists() and ledger.stat().st_size > 0
    fields = {"secret": secret, "keeps_public_splits": keeps_public_splits or has_charges}
    draft = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    write_private(draft, json.dumps(fields))
    try:
        with suppress(FileExistsError):  # another home that shares the folder was faster
            os.link(draft, path)
    except OSError:  # the file system has no hard links
        draft.replace(path)
    draft.unlink(missing_ok=True)
    sync_folder(path.parent)
