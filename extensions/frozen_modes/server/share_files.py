"""Streaming parser, in constant memory, for the file of encrypted secret shares that a site uploads (a "deal")."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import BinaryIO

from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES, Reader
from ....privacy.secagg.crypto.signing import HEADER_BYTES, SIGNATURE_BYTES
from ....privacy.secagg.protocol.messages import require_sorted
from ..parameters.share_thresholds import MAX_HOLDERS
from ..protocol.share_sizes import SHARE_HEADER_BYTES

_CHUNK_BYTES = 1 << 20
_MAX_BODY_BYTES = DIGEST_BYTES + 4 + MAX_HOLDERS * (SITE_ID_BYTES + DIGEST_BYTES)  # limit on the signed list of digests


@dataclass(frozen=True, slots=True)
class ShareInfo:
    """Size and SHA-256 of an encrypted share."""

    num_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class DealInfo:
    """Summary of a deal file: the signed message, and the size and digest of each holder's encrypted share."""

    signed: bytes
    boxes: Mapping[bytes, ShareInfo]  # encrypted shares, by the id of the receiving site ("holder")


def read_deal(file: BinaryIO) -> DealInfo:
    """Parse a deal file and hash its encrypted shares.

    Raises:
        SecureSumFailed: "bad-message" or "bad-list" if the file is malformed.
    """
    head = _read_exactly(file, HEADER_BYTES)
    body_bytes = int.from_bytes(head[-4:], "big")
    if body_bytes > _MAX_BODY_BYTES:
        raise abort(
            AbortCode.BAD_MESSAGE,
            f"the signed message in an uploaded file of secret shares has {body_bytes} bytes, expected at most "
            f"{_MAX_BODY_BYTES}",
        )
    signed = head + _read_exactly(file, body_bytes + SIGNATURE_BYTES)
    count = int.from_bytes(_read_exactly(file, 4), "big")
    if count > MAX_HOLDERS:
        raise abort(AbortCode.BAD_MESSAGE, f"received {count} encrypted shares, expected at most {MAX_HOLDERS}")
    shares = []
    for _ in range(count):
        reader = Reader(_read_exactly(file, SHARE_HEADER_BYTES), "a share header")
        holder, num_bytes = reader.take(SITE_ID_BYTES), reader.number(4)
        shares.append((holder, ShareInfo(num_bytes, _sha256(file, num_bytes))))
    require_sorted([holder for holder, _ in shares], "the list of encrypted shares")
    if file.read(1):
        raise abort(AbortCode.BAD_MESSAGE, "an uploaded file of secret shares has trailing bytes")
    return DealInfo(signed, dict(shares))


def _sha256(file: BinaryIO, num_bytes: int) -> bytes:
    digest = hashlib.sha256()
    while num_bytes:
        chunk = _read_exactly(file, min(num_bytes, _CHUNK_BYTES))
        digest.update(chunk)
        num_bytes -= len(chunk)
    return digest.digest()


def _read_exactly(file: BinaryIO, num_bytes: int) -> bytes:
    data = file.read(num_bytes)
    if len(data) != num_bytes:
        raise abort(
            AbortCode.BAD_MESSAGE, f"an uploaded file of secret shares ends {num_bytes - len(data)} bytes too early"
        )
    return data
