"""The files of a secure sum in shares: what sites deal for each other, and their shares of sums."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ...core.files import read_exactly, storage_errors
from ...privacy.secagg.abort import AbortCode, abort
from ...privacy.secagg.crypto.signing import SignedMessage
from ...privacy.secagg.crypto.stream_encryption import ciphertext_size
from ...privacy.secagg.protocol.share_messages import Deal
from ...privacy.secagg.server.share_files import DealInfo, ShareInfo, read_deal
from ...privacy.secagg.server.share_phases import SharingServer
from ...privacy.sharing.field import ELEMENT_BYTES, Elements, P
from ...privacy.sharing.sums import ColumnReader

_PIECE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class FileSlice:
    """Some bytes of a file."""

    path: Path
    offset: int
    num_bytes: int


def scan_deal_file(path: Path) -> DealInfo:
    """What a file with a deal holds; it is read from end to end.

    Raises:
        SecureSumFailed: "bad-message" or "bad-list": it is no deal.
        StoreError: it cannot be read.
    """
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        return read_deal(file)


def read_recorded_shares(state: SharingServer, deal: SignedMessage) -> Mapping[bytes, ShareInfo]:
    """The boxes of a deal that was recorded: its file was held against the message when it came."""
    num_bytes = ciphertext_size(ELEMENT_BYTES * state.dealing.num_elements(deal.sender))
    return {holder: ShareInfo(num_bytes, sha256) for holder, sha256 in Deal.from_bytes(deal.body).digests.items()}


def open_sum_shares(path: Path) -> ColumnReader:
    """Reads the shares of sums in a file, a part at a time."""

    def read(start: int, stop: int) -> Elements:
        data = bytearray(ELEMENT_BYTES * (stop - start))
        read_exactly(path, ELEMENT_BYTES * start, memoryview(data))
        return np.frombuffer(data, "<u8").astype(np.uint64, copy=False)

    return read


def require_elements(path: Path) -> None:
    """Read a file once and make sure that it holds field elements.

    Raises:
        SecureSumFailed: "bad-message": it does not.
        StoreError: it cannot be read.
    """
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            if len(piece) % ELEMENT_BYTES or (np.frombuffer(piece, "<u8") >= P).any():
                raise abort(AbortCode.BAD_MESSAGE, "a field element is not below 2^61 - 1")
