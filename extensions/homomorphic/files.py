"""The two files of a homomorphic round, and the server's step from one to the other. Nothing here needs a key.

An *upload* is a model's ciphertexts followed by their tag. An *encrypted model* is a safetensors file with the sum of
the uploads' ciphertexts and all their tags. The model's layout fixes both sizes.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from ...core.files import storage_errors
from ...errors import Corrupt
from ...models.frozen_base import is_digest
from ...models.kinds import is_encrypted
from ...models.layout import Layout
from ...models.modelfile import ENCRYPTED_KEY
from .ciphertexts import CIPHERTEXT_BYTES, SHAPE, Residues, pack_ciphertext, reduce_sum, unpack_ciphertext
from .encoding import MAX_SITES, count_ciphertexts
from .tags import TAG_BYTES

_VERSION: Final = "1"
_MAX_HEADER_BYTES: Final = 1024
_BATCH: Final = 64  # ciphertexts that the server adds at a time


@dataclass(frozen=True, slots=True)
class EncryptedHeader:
    """The description of an encrypted model. It is the server's claim until the tags are checked.

    Attributes:
        round: The round whose uploads were summed.
        initial_sha256, initial_bytes: The run's initial model, which has the layout and the frozen tensors.
    """

    round: int
    initial_sha256: str
    initial_bytes: int
    num_ciphertexts: int
    num_sites: int

    @property
    def file_bytes(self) -> int:
        """The size of the whole file."""
        return len(self.to_bytes()) + self.num_ciphertexts * CIPHERTEXT_BYTES + self.num_sites * TAG_BYTES

    def to_bytes(self) -> bytes:
        """Encode the safetensors header."""
        middle = self.num_ciphertexts * CIPHERTEXT_BYTES
        end = middle + self.num_sites * TAG_BYTES
        metadata = {"round": self.round, "initial_sha256": self.initial_sha256, "initial_bytes": self.initial_bytes}
        table = {
            "__metadata__": {ENCRYPTED_KEY: _VERSION} | {name: str(value) for name, value in metadata.items()},
            "ciphertexts": {
                "dtype": "U8",
                "shape": [self.num_ciphertexts, CIPHERTEXT_BYTES],
                "data_offsets": [0, middle],
            },
            "tags": {"dtype": "U8", "shape": [self.num_sites, TAG_BYTES], "data_offsets": [middle, end]},
        }
        text = json.dumps(table, separators=(",", ":")).encode()
        return struct.pack("<Q", len(text)) + text


def count_upload_bytes(layout: Layout) -> int:
    """Return the size of an upload."""
    return count_ciphertexts(layout) * CIPHERTEXT_BYTES + TAG_BYTES


def count_model_bytes(layout: Layout, num_sites: int = MAX_SITES) -> int:
    """Return an upper bound on the size of an encrypted model."""
    return _MAX_HEADER_BYTES + count_ciphertexts(layout) * CIPHERTEXT_BYTES + num_sites * TAG_BYTES


def read_encrypted_header(path: Path) -> EncryptedHeader | None:
    """Return the header of an encrypted model, or None for any other file. Raise Corrupt if it is malformed."""
    if not is_encrypted(path):
        return None
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        start, size = file.read(_MAX_HEADER_BYTES), path.stat().st_size
    malformed = Corrupt("the encrypted model is damaged, or was written by a later release of foedus")
    try:
        table = json.loads(start[8 : 8 + struct.unpack_from("<Q", start)[0]])
        metadata = table["__metadata__"]
        header = EncryptedHeader(
            int(metadata["round"]),
            metadata["initial_sha256"],
            int(metadata["initial_bytes"]),
            int(table["ciphertexts"]["shape"][0]),
            int(table["tags"]["shape"][0]),
        )
    except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
        raise malformed from None
    is_in_range = is_digest(header.initial_sha256) and header.initial_bytes > 0 and 0 < header.num_sites <= MAX_SITES
    if not is_in_range or not start.startswith(header.to_bytes()) or size != header.file_bytes:
        raise malformed
    return header


def read_ciphertexts(path: Path, offset: int, count: int) -> Iterator[Residues]:
    """Yield ``count`` ciphertexts from a byte offset on. Raises like ``unpack_ciphertext``."""
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        file.seek(offset)
        for _ in range(count):
            yield unpack_ciphertext(file.read(CIPHERTEXT_BYTES))


def read_tags(path: Path, count: int) -> list[bytes]:
    """Return the tags at the end of an upload or an encrypted model."""
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        file.seek(-count * TAG_BYTES, 2)
        return [file.read(TAG_BYTES) for _ in range(count)]


def sum_uploads(header: EncryptedHeader, uploads: Sequence[Path]) -> Iterator[bytes]:
    """Yield the encrypted model of these uploads, in constant memory and with one open file."""
    yield header.to_bytes()
    for first in range(0, header.num_ciphertexts, _BATCH):
        totals = np.zeros((min(_BATCH, header.num_ciphertexts - first), *SHAPE), np.int64)
        for path in uploads:
            for index, residues in enumerate(read_ciphertexts(path, first * CIPHERTEXT_BYTES, len(totals))):
                totals[index] += residues
        yield pack_ciphertext(reduce_sum(totals))
    for path in uploads:
        yield from read_tags(path, 1)
