"""The files of a secure sum in shares: what sites deal for each other, and their shares of sums."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ...core.files import read_exactly, storing
from ...privacy.secagg.abort import AbortCode, abort
from ...privacy.secagg.crypto.signing import Signed
from ...privacy.secagg.crypto.stream_encryption import sealed_bytes
from ...privacy.secagg.protocol.share_messages import Deal
from ...privacy.secagg.server.share_files import BoxSeen, DealSeen, read_deal
from ...privacy.secagg.server.share_phases import SharingCollection
from ...privacy.sharing.field import ELEMENT_BYTES, Elements, P
from ...privacy.sharing.sums import Columns

_PIECE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Slice:
    """Some bytes of a file."""

    path: Path
    offset: int
    num_bytes: int


def deal_in(path: Path) -> DealSeen:
    """What a file with a deal holds; it is read from end to end.

    Raises:
        SecureSumFailed: "bad-message" or "bad-list": it is no deal.
        StoreError: it cannot be read.
    """
    with storing(f"reading {path}"), path.open("rb") as file:
        return read_deal(file)


def boxes_recorded(state: SharingCollection, deal: Signed) -> Mapping[bytes, BoxSeen]:
    """The boxes of a deal that was recorded: its file was held against the message when it came."""
    num_bytes = sealed_bytes(ELEMENT_BYTES * state.dealing.num_elements(deal.sender))
    return {holder: BoxSeen(num_bytes, sha256) for holder, sha256 in Deal.from_bytes(deal.body).digests.items()}


def sums_in(path: Path) -> Columns:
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
    with storing(f"reading {path}"), path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            if len(piece) % ELEMENT_BYTES or (np.frombuffer(piece, "<u8") >= P).any():
                raise abort(AbortCode.BAD_MESSAGE, "a field element is not below 2^61 - 1")
