"""A Deal message with its boxes, read where it lies: a piece after the other, and of any size no more than that."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import BinaryIO

from ..abort import AbortCode, abort
from ..crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES, Reader
from ..crypto.signing import HEADER_BYTES, SIGNATURE_BYTES
from ..parameters.share_thresholds import MAX_HOLDERS
from ..protocol.messages import require_sorted
from ..protocol.share_sizes import SHARE_HEADER_BYTES

_PIECE_BYTES = 1 << 20
_LONGEST_BODY = DIGEST_BYTES + 4 + MAX_HOLDERS * (SITE_ID_BYTES + DIGEST_BYTES)


@dataclass(frozen=True, slots=True)
class ShareInfo:
    """How long a box is, and its SHA-256."""

    num_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class DealInfo:
    """What a file with a Deal message holds: the message as it was signed, and each box by its holder."""

    signed: bytes
    boxes: Mapping[bytes, ShareInfo]


def read_deal(file: BinaryIO) -> DealInfo:
    """Read a file from its beginning to its end.

    Raises:
        SecureSumFailed: "bad-message" or "bad-list": it is no message with boxes.
    """
    head = _exactly(file, HEADER_BYTES)
    body_bytes = int.from_bytes(head[-4:], "big")
    if body_bytes > _LONGEST_BODY:
        raise abort(AbortCode.BAD_MESSAGE, f"a deal has {body_bytes} bytes without its boxes, at most {_LONGEST_BODY}")
    signed = head + _exactly(file, body_bytes + SIGNATURE_BYTES)
    count = int.from_bytes(_exactly(file, 4), "big")
    if count > MAX_HOLDERS:
        raise abort(AbortCode.BAD_MESSAGE, f"there are {count} boxes, expected one a site: at most {MAX_HOLDERS}")
    boxes = []
    for _ in range(count):
        reader = Reader(_exactly(file, SHARE_HEADER_BYTES), "a box")
        holder, num_bytes = reader.take(SITE_ID_BYTES), reader.number(4)
        boxes.append((holder, ShareInfo(num_bytes, _sha256(file, num_bytes))))
    require_sorted([holder for holder, _ in boxes], "the list of boxes")
    if file.read(1):
        raise abort(AbortCode.BAD_MESSAGE, "a deal has bytes behind its boxes")
    return DealInfo(signed, dict(boxes))


def _sha256(file: BinaryIO, num_bytes: int) -> bytes:
    digest = hashlib.sha256()
    while num_bytes:
        piece = _exactly(file, min(num_bytes, _PIECE_BYTES))
        digest.update(piece)
        num_bytes -= len(piece)
    return digest.digest()


def _exactly(file: BinaryIO, num_bytes: int) -> bytes:
    found = file.read(num_bytes)
    if len(found) != num_bytes:
        raise abort(AbortCode.BAD_MESSAGE, f"a deal ends {num_bytes - len(found)} bytes too early")
    return found
