"""Encoding and decoding of chunk messages without protobuf's copies.

Prepending the field headers directly gives identical bytes, and decoding returns views into the received buffer. With
the protobuf library instead, a round of ``benchmarks/transport.py`` with 2 sites and 25 MB takes about a quarter more
CPU time (0.98 s against 0.77 s).
"""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from google.protobuf.message import Message

from .v1 import committee_pb2, common_pb2, peers_pb2, split_pb2, transfer_pb2

M = TypeVar(
    "M",
    transfer_pb2.UploadMessage,
    peers_pb2.ParcelMessage,
    committee_pb2.MemberMessage,
    committee_pb2.LinkMessage,
    split_pb2.SplitMessage,
)

_OFFSET_TAG = 0x08  # Chunk.offset: field 1, varint
_DATA_TAG = 0x12  # Chunk.data: field 2, length-delimited
_CHUNK_TAG = 0x12  # the chunk in each message type of M: field 2, length-delimited


class ChunkView(NamedTuple):
    """A chunk whose data is a view into the received message."""

    offset: int
    data: memoryview


def encode_chunk(offset: int, data: bytes) -> bytes:
    """Encode a ``Chunk`` message."""
    return b"".join((_chunk_head(offset, len(data)), data))


def encode_upload_chunk(offset: int, data: bytes | memoryview) -> bytes:
    """Encode an ``UploadMessage``, or a message of another stream, that holds a chunk."""
    head = _chunk_head(offset, len(data))
    return b"".join((bytes([_CHUNK_TAG]), _varint(len(head) + len(data)), head, data))


def serialise_upload(message: Message | bytes) -> bytes:
    """Serialise an item of an upload stream, passing encoded chunks through."""
    return message if isinstance(message, bytes) else message.SerializeToString()


def decode_chunk(message: bytes) -> ChunkView:
    """Decode a ``Chunk``, using protobuf for unusual encodings. Raise ``DecodeError`` if it is malformed."""
    chunk_view = _read_chunk(memoryview(message))
    if chunk_view is not None:
        return chunk_view
    chunk = common_pb2.Chunk.FromString(message)
    return ChunkView(chunk.offset, memoryview(chunk.data))


def decode_upload(message: bytes) -> ChunkView | transfer_pb2.UploadMessage:
    """Decode an ``UploadMessage``, returning a chunk as a view. Raise ``DecodeError`` if it is malformed."""
    return _decode(message, transfer_pb2.UploadMessage)


def decode_parcel(message: bytes) -> ChunkView | peers_pb2.ParcelMessage:
    """Decode a ``ParcelMessage`` (part of a site-to-site transfer) like ``decode_upload``."""
    return _decode(message, peers_pb2.ParcelMessage)


def decode_member_message(message: bytes) -> ChunkView | committee_pb2.MemberMessage:
    """Decode a committee member's ``MemberMessage`` like ``decode_upload``."""
    return _decode(message, committee_pb2.MemberMessage)


def decode_link_message(message: bytes) -> ChunkView | committee_pb2.LinkMessage:
    """Decode a ``LinkMessage`` between committee members like ``decode_upload``."""
    return _decode(message, committee_pb2.LinkMessage)


def decode_split_message(message: bytes) -> ChunkView | split_pb2.SplitMessage:
    """Decode a ``SplitMessage`` between a data site and the split worker like ``decode_upload``."""
    return _decode(message, split_pb2.SplitMessage)


def _decode(message: bytes, kind: type[M]) -> ChunkView | M:
    if message and message[0] == _CHUNK_TAG:
        length, start = _read_varint(message, 1)
        if start and start + length == len(message):
            chunk_view = _read_chunk(memoryview(message)[start:])
            if chunk_view is not None:
                return chunk_view
    parsed = kind.FromString(message)
    if parsed.WhichOneof("body") == "chunk":
        return ChunkView(parsed.chunk.offset, memoryview(parsed.chunk.data))
    return parsed


def _chunk_head(offset: int, length: int) -> bytes:
    # Omit fields with default values, as protobuf does.
    head = bytes([_OFFSET_TAG]) + _varint(offset) if offset else b""
    return head + bytes([_DATA_TAG]) + _varint(length) if length else head


def _read_chunk(view: memoryview) -> ChunkView | None:
    """Parse a non-empty chunk in the form that ``encode_chunk`` writes, or return None."""
    offset, at = 0, 0
    if len(view) > 0 and view[0] == _OFFSET_TAG:
        offset, at = _read_varint(view, 1)
    if at >= len(view) or view[at] != _DATA_TAG or (at == 0 and view[0] == _OFFSET_TAG):
        return None
    length, start = _read_varint(view, at + 1)
    if not start or start + length != len(view):
        return None
    return ChunkView(offset, view[start:])


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_varint(data: bytes | memoryview, at: int) -> tuple[int, int]:
    """Return a varint's value and end offset, or (0, 0) if it is truncated or too long."""
    value = 0
    for shift in range(0, 63, 7):
        if at >= len(data):
            return 0, 0
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    return 0, 0
