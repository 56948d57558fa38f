"""Merkle trees: one hash for many entries, and a short proof that an entry is among them.

The tree of RFC 6962, section 2.1: leaves and nodes are hashed with prefixes of their own, so that no node can be passed
off as an entry.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence


def root(entries: Sequence[bytes]) -> bytes:
    """The hash of them all, in their order."""
    match len(entries):
        case 0:
            return hashlib.sha256().digest()
        case 1:
            return _leaf(entries[0])
        case count:
            left = _num_left(count)
            return _node(root(entries[:left]), root(entries[left:]))


def proof(entries: Sequence[bytes], place: int) -> tuple[bytes, ...]:
    """The hashes beside the way from the entry at a place, counted from 0, up to the root."""
    if len(entries) == 1:
        return ()
    left = _num_left(len(entries))
    if place < left:
        return (*proof(entries[:left], place), root(entries[left:]))
    return (*proof(entries[left:], place - left), root(entries[:left]))


def root_from_proof(entry: bytes, place: int, count: int, beside: Sequence[bytes]) -> bytes | None:
    """The root that an entry's proof leads to, in a tree of ``count`` entries; None if it is no proof of that place."""
    if not 0 <= place < count:
        return None
    if count == 1:
        return None if beside else _leaf(entry)
    if not beside:
        return None
    left = _num_left(count)
    if place < left:
        below = root_from_proof(entry, place, left, beside[:-1])
        return below and _node(below, beside[-1])
    below = root_from_proof(entry, place - left, count - left, beside[:-1])
    return below and _node(beside[-1], below)


def _num_left(count: int) -> int:
    """How many entries the left half of a tree has: the largest power of two below their number."""
    return 1 << (count - 1).bit_length() - 1


def _leaf(entry: bytes) -> bytes:
    return hashlib.sha256(b"\0" + entry).digest()


def _node(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\1" + left + right).digest()
