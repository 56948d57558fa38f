"""Masking graph: complete up to 256 sites, and a random Harary graph on a circle above that (Bell et al. 2020)."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from ...secrets import Secret
from ..crypto.keys import PROTOCOL
from ..crypto.prg import Keystream, make_keystream_buffer

COMPLETE_UP_TO = 256  # larger sessions use a sparse graph
_DRAWN_BYTES = 4096  # random bytes that the shuffle reads at a time


def is_complete(num_sites: int, degree: int) -> bool:
    """Return whether a session of this size and degree uses the complete graph."""
    return num_sites <= COMPLETE_UP_TO or degree == 0 or degree >= num_sites - 1


def num_holders(num_sites: int, degree: int) -> int:
    """Return m, the number of holders of a site's shares, including the site itself."""
    return num_sites if is_complete(num_sites, degree) else degree + 1


@dataclass(frozen=True, slots=True)
class MaskingGraph:
    """Graph whose neighbours exchange pairwise masks and hold each other's shares.

    Attributes:
        order: the sites in circular order.
        degree: neighbours per site, half on either side; 0 for the complete graph.
    """

    order: tuple[bytes, ...]
    degree: int

    def neighbours(self, site: bytes) -> tuple[bytes, ...]:
        """Return the sorted neighbours of a site, excluding itself."""
        if self.degree == 0:
            return tuple(sorted(set(self.order) - {site}))
        position, n = self.order.index(site), len(self.order)
        steps = range(1, self.degree // 2 + 1)
        return tuple(sorted({self.order[(position + sign * step) % n] for step in steps for sign in (1, -1)} - {site}))

    def holders(self, site: bytes) -> tuple[bytes, ...]:
        """Return the site and its neighbours, sorted. A holder's 1-based position is the x of its share."""
        return tuple(sorted((*self.neighbours(site), site)))


def build_graph(sites: Sequence[bytes], sid: bytes, key_bodies: Sequence[bytes], degree: int) -> MaskingGraph:
    """Derive the graph deterministically from the key list.

    Args:
        sites: the ids, sorted.
        key_bodies: the bodies of their Keys messages, in the same order. The permutation depends on all of them, so no
            site can choose its position.
    """
    if is_complete(len(sites), degree):
        return MaskingGraph(tuple(sites), 0)
    seed = hashlib.sha256(PROTOCOL + b"graph" + sid + b"".join(key_bodies)).digest()
    return MaskingGraph(shuffle_sites(sites, seed), degree)


def shuffle_sites(sites: Sequence[bytes], seed: bytes) -> tuple[bytes, ...]:
    """Shuffle by Fisher-Yates from the last index down, with rejection sampling on little-endian 32-bit words."""
    buffer, stream = make_keystream_buffer(), Keystream(Secret(seed))
    order, words = list(sites), iter(tuple[int, ...]())
    for last in range(len(order) - 1, 0, -1):
        limit = 2**32 - 2**32 % (last + 1)
        while True:
            word = next(words, None)
            if word is None:
                stream.read_into(buffer, _DRAWN_BYTES)
                words = iter(buffer[:_DRAWN_BYTES].view("<u4").tolist())
            elif word < limit:
                break
        index = word % (last + 1)
        order[last], order[index] = order[index], order[last]
    return tuple(order)
