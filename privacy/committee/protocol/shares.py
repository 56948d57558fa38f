"""Layout of an upload, and its conversion to replicated shares.

An upload is the packed values XOR one keystream per candidate. The keystream of the member at position g is share g.
The other keystreams are known to all four members, who fold them and the upload itself into share 0.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import BinaryIO

import numpy as np
import numpy.typing as npt

from ....errors import Corrupt
from ...secagg.crypto.encoding import encode_uint
from ...secagg.crypto.keys import derive
from ...secrets import Secret
from ..mpc.evaluate import Section
from ..mpc.keystream import read_keystream
from ..mpc.party import Party
from ..mpc.planes import GROUP, pack, packed_bytes
from ..roster import NUM_MEMBERS
from .descriptor import RoundDescriptor, Stage
from .quantise import BUFFER_BITS, CODE_BITS


@dataclass(frozen=True, slots=True)
class Part:
    """A run of values in an upload: the exponent codes, a group of trainable values or the buffers."""

    offset: int
    num_values: int
    bits: int

    @property
    def end(self) -> int:
        """Byte offset after the last value."""
        return self.offset + packed_bytes(self.num_values, self.bits)


def list_parts(descriptor: RoundDescriptor) -> tuple[Part, ...]:
    """Return the codes in stage RANGES. Otherwise return each trainable group, then the buffers, even if empty."""
    if descriptor.stage is Stage.RANGES:
        return (Part(0, len(descriptor.sizes), CODE_BITS),)
    parts, offset = [], 0
    for tensors in descriptor.group_slices:
        parts.append(Part(offset, sum(descriptor.trainable_sizes[tensors]), descriptor.count_bits(tensors)))
        offset = parts[-1].end
    return (*parts, Part(offset, sum(descriptor.buffer_sizes), BUFFER_BITS))


def derive_mask_key(descriptor_digest: bytes, site: bytes, index: int, seed: Secret) -> bytes:
    """Derive a keystream's key. It depends on the site, so a copied upload does not decode to the same values."""
    return derive(descriptor_digest, seed, "committee/mask", site, encode_uint(index, 1)).reveal_bytes()


class SharedUpload:
    """One member's three shares of an upload.

    Args:
        keys: The keystream key of every candidate except this member, by candidate index.
        members: The job's members.
    """

    def __init__(self, file: BinaryIO, keys: Mapping[int, bytes], members: Sequence[int]) -> None:
        self._file = file
        self._share_keys = {share: keys[member] for share, member in enumerate(members) if member in keys}
        self._common_keys = [key for candidate, key in keys.items() if candidate not in members]

    def read(self, offset: int, size: int) -> list[npt.NDArray[np.uint64]]:
        """Return the shares of a byte range, in ascending order of their indices."""
        shares = [read_keystream(key, offset, size) for key in self._share_keys.values()]
        if 0 in self._share_keys:
            self._file.seek(offset)
            masked = self._file.read(size)
            if len(masked) != size:
                raise Corrupt("an upload was truncated while the committee was reading it")
            shares[0] = shares[0] ^ np.frombuffer(masked, "<u8")
            for key in self._common_keys:
                shares[0] ^= read_keystream(key, offset, size)
        return shares


def open_section(part: Part, uploads: Sequence[SharedUpload], party: Party) -> Section:
    """Present one part of the uploads as input of the circuits: one row per upload, then any number of zero updates."""
    zero_group = pack(np.full(GROUP, 1 << part.bits - 1), part.bits)  # in offset binary

    def read(row: int, offset: int, size: int) -> list[npt.NDArray[np.uint64]]:
        if row < len(uploads):
            return uploads[row].read(part.offset + offset, size)
        return list(party.share_public(np.tile(zero_group, size // zero_group.nbytes)))

    return Section(part.num_values, part.bits, read)


def released_share(position: int) -> int:
    """Return the index of the output share that a member sends to the server in full."""
    return (position + 1) % NUM_MEMBERS
