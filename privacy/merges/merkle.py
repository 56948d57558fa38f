"""Merkle trees and inclusion proofs (RFC 6962, section 2.1).

Leaves and inner nodes are hashed with different prefixes, so a node cannot be passed off as an entry.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence


def root(entries: Sequence[bytes]) -> bytes:
    """Return the root hash of the ordered entries."""
    match len(entries):
        case 0:
            return hashlib.sha256().digest()
        case 1:
            return _hash_leaf(entries[0])
        case count:
            left = _num_left(count)
            return _hash_node(root(entries[:left]), root(entries[left:]))


def proof(entries: Sequence[bytes], place: int) -> tuple[bytes, ...]:
    """Return the inclusion proof for the entry at index ``place``: its sibling hashes from leaf to root."""
    if len(entries) == 1:
        return ()
    left = _num_left(len(entries))
    if place < left:
        return (*proof(entries[:left], place), root(entries[left:]))
    return (*proof(entries[left:], place - left), root(entries[:left]))


def root_from_proof(entry: bytes, place: int, count: int, beside: Sequence[bytes]) -> bytes | None:
    """Return the root implied by the siblings ``beside``, or None if they do not fit that index and tree size."""
    if not 0 <= place < count:
        return None
    if count == 1:
        return None if beside else _hash_leaf(entry)
    if not beside:
        return None
    left = _num_left(count)
    if place < left:
        below = root_from_proof(entry, place, left, beside[:-1])
        return below and _hash_node(below, beside[-1])
    below = root_from_proof(entry, place - left, count - left, beside[:-1])
    return below and _hash_node(beside[-1], below)


def _num_left(count: int) -> int:
    """Return the size of the left subtree, the largest power of two below ``count``."""
    return 1 << (count - 1).bit_length() - 1


def _hash_leaf(entry: bytes) -> bytes:
    return hashlib.sha256(b"\0" + entry).digest()


def _hash_node(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\1" + left + right).digest()
