"""The encodings of TPM certificates, which often break rules of DER that ``cryptography`` enforces.

Nuvoton does not sort the attributes of a name, Intel writes out default values, and STMicroelectronics has padded
serial numbers. A chip's certificate cannot be issued again, so its fields are read from a repaired copy. Its signature
is still checked against the original bytes. The functions raise ValueError for malformed input.
"""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass

_INTEGER, _SEQUENCE, _SET, _EXTENSIONS = 0x02, 0x30, 0x31, 0xA3
_CONSTRUCTED, _LONG_TAG, _LONG_LENGTH = 0x20, 0x1F, 0x80
_FALSE = b"\x01\x01\x00"
_BASIC_CONSTRAINTS = bytes.fromhex("551d13")
_WITH_NAMES = tuple(map(bytes.fromhex, ("551d11", "551d12", "551d23")))  # alternative names, authority key identifier
_MAX_DEPTH = 16
_PEM = re.compile(rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]*)-----END (?:X509 )?CERTIFICATE-----")


@dataclass(frozen=True, slots=True)
class _Element:
    tag: int
    content: bytes
    encoded: bytes


def split_certificates(data: bytes) -> list[bytes]:
    """Return the certificates of a PEM text or of a binary file, without padding and otherwise unchanged."""
    blocks = [base64.b64decode(block) for block in _PEM.findall(data)]
    return [_read_first(block).encoded for block in blocks or [data]]


def read_signed_bytes(certificate: bytes) -> bytes:
    """Return the ``TBSCertificate`` as it was signed, if it names the same algorithm as the signature does."""
    body, algorithm, _ = _read_sequence(certificate)
    first, *_ = (field for field in _read_sequence(body.encoded) if field.tag == _SEQUENCE)
    if first != algorithm:
        raise ValueError("it names two different signature algorithms")
    return body.encoded


def repair_certificate(certificate: bytes) -> bytes:
    """Return a DER certificate with the same values. Its signature does not match the new encoding."""
    body, algorithm, signature = _read_sequence(certificate)
    fields = map(_repair_field, _read_sequence(body.encoded))
    return _encode(_SEQUENCE, _encode(_SEQUENCE, *fields), algorithm.encoded, signature.encoded)


def _repair_field(field: _Element) -> bytes:
    if field.tag == _INTEGER:
        serial = int.from_bytes(field.content)
        return _encode(_INTEGER, serial.to_bytes(serial.bit_length() // 8 + 1))
    if field.tag == _EXTENSIONS:
        return _encode(_EXTENSIONS, _encode(_SEQUENCE, *map(_repair_extension, _read_sequence(field.content))))
    return _sort_sets(field)


def _repair_extension(extension: _Element) -> bytes:
    identifier, *critical, value = _read_sequence(extension.encoded)
    content = value.content
    if identifier.content == _BASIC_CONSTRAINTS:
        content = _encode(_SEQUENCE, *_omit_false(_read_sequence(content)))
    elif identifier.content in _WITH_NAMES:
        content = _encode(_SEQUENCE, *map(_sort_sets, _read_sequence(content)))
    return _encode(_SEQUENCE, identifier.encoded, *_omit_false(critical), _encode(value.tag, content))


def _omit_false(elements: list[_Element]) -> list[bytes]:
    """Leave out a flag that has its default value, unless another element could take its place."""
    encoded = [element.encoded for element in elements]
    if encoded == [_FALSE]:
        return []
    return encoded


def _sort_sets(element: _Element, depth: int = 0) -> bytes:
    if not element.tag & _CONSTRUCTED:
        return element.encoded
    if depth > _MAX_DEPTH:
        raise ValueError(f"it has more than {_MAX_DEPTH} levels")
    children = [_sort_sets(child, depth + 1) for child in _read_all(element.content)]
    if element.tag == _SET:
        children.sort()
    return _encode(element.tag, *children)


def _read_sequence(data: bytes) -> list[_Element]:
    element = _read_first(data)
    if element.tag != _SEQUENCE or element.encoded != data:
        raise ValueError("expected exactly one ASN.1 sequence")
    return _read_all(element.content)


def _read_all(data: bytes) -> list[_Element]:
    elements = []
    while data:
        elements.append(_read_first(data))
        data = data[len(elements[-1].encoded) :]
    return elements


def _read_first(data: bytes) -> _Element:
    if len(data) < 2:
        raise ValueError("it is truncated")
    tag, length, start = data[0], data[1], 2
    if tag & _LONG_TAG == _LONG_TAG or length == _LONG_LENGTH:
        raise ValueError("it has a long tag or an indefinite length")
    if length > _LONG_LENGTH:
        start += length - _LONG_LENGTH
        length = int.from_bytes(data[2:start])
    if start + length > len(data):
        raise ValueError("it is truncated")
    return _Element(tag, data[start : start + length], data[: start + length])


def _encode(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    if len(content) < _LONG_LENGTH:
        return bytes([tag, len(content)]) + content
    length = len(content).to_bytes(4).lstrip(b"\0")
    return bytes([tag, _LONG_LENGTH + len(length)]) + length + content
