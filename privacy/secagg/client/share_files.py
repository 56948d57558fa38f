"""A site's steps where what it shares is too long for messages: boxes and sums lie in files, and are read in parts.

The state then holds keys in the place of what is long: of each sealed file one. Once they are erased nobody can read
the files, which are removed as well. Never more than a chunk of each box is in memory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import BinaryIO

import numpy as np

from ....errors import Corrupt, InvalidUpdate
from ...secrets import Secret
from ...sharing.field import ELEMENT_BYTES, Integers, Stream, to_bytes
from ..crypto.encoding import encode_uint
from ..crypto.keys import derive, generate_secret
from ..crypto.prg import Words
from ..crypto.signing import Kind, SignedMessage, sign
from ..crypto.stream_encryption import Envelope, StreamDecryptor, StreamEncryptor, ciphertext_size, count_chunks
from ..protocol.dealing import ElementReader, build_scheme, deal_share_chunks, stream_sum_share
from ..protocol.share_messages import Deal, share_offset
from ..protocol.share_sizes import SHARE_HEADER_BYTES, is_out_of_band
from .member import Member
from .sketching import derive_share_key
from .state import SiteState, Stage

# Names of a session's files. A box of another site has its SHA-256 in hex.
VECTOR, DEAL, OWN, SUMMED, ANSWER = "vector", "deal", "own", "summed", "answer"
IO_BYTES = 1 << 20


def list_needed_files(state: SiteState) -> frozenset[str]:
    """Which files a site still needs; all others are to be removed once this state is stored."""
    if not is_out_of_band(state.descriptor) or not state.answers:
        return frozenset()
    sharing = state.sharing
    match state.stage:
        case Stage.DEALT:
            return frozenset({VECTOR, DEAL, OWN})
        case Stage.AGREED | Stage.CONFIRMED | Stage.ANSWERED:
            boxes = [sha256.hex() for sha256, _ in list_expected_shares(state).values()] if sharing else []
            return frozenset({OWN, *boxes})
        case Stage.ACKED:
            return frozenset({SUMMED})
        case Stage.REVEALED:
            return frozenset({ANSWER})
        case _:
            return frozenset()


def list_expected_shares(state: SiteState) -> dict[bytes, tuple[bytes, int]]:
    """By dealer the SHA-256 and the size of its box for this site, as it was signed and agreed on."""
    assert state.sharing is not None  # noqa: S101  (deals are agreed on)
    dealing = build_scheme(state.descriptor, state.survivors)
    return {
        deal.sender: (
            Deal.from_bytes(deal.body).digests[state.site],
            ciphertext_size(ELEMENT_BYTES * dealing.num_elements(deal.sender)),
        )
        for deal in state.sharing.deals
        if deal.sender != state.site
    }


def get_attachment_name(state: SiteState, reply: bytes) -> str:
    """The name of the file that an answer goes with; empty where it goes alone."""
    if not is_out_of_band(state.descriptor):
        return ""
    return {Kind.MASKED: DEAL, Kind.SUM: ANSWER}.get(Kind(reply[0]), "")


def write_vector(state: SiteState, words_D: Words, draw: Secret, member: Member) -> Secret:
    """Put this site's update in whole numbers into a file; the key that opens it."""
    key = derive(state.descriptor.sid, draw, "file/vector")
    with member.files.create(state.descriptor.sid, VECTOR) as file:
        sealer = StreamEncryptor(_own(state, key, VECTOR, words_D.nbytes), file.write)
        for start in range(0, len(words_D), IO_BYTES):
            sealer.write(words_D[start : start + IO_BYTES].astype("<u4").tobytes())
    return key


def read_vector(state: SiteState, key: Secret, member: Member) -> Integers:
    """The same read again, int32.

    Raises:
        Corrupt: the file was changed.
    """
    values_D = np.empty(state.descriptor.num_words, "<i4")
    filled = 0
    for plain in _opened(state, key, VECTOR, values_D.nbytes, member):
        values_D.view(np.uint8)[filled : filled + len(plain)] = np.frombuffer(plain, np.uint8)
        filled += len(plain)
    return values_D


def write_deal(
    state: SiteState, vector_D: Integers, member: Member, draw: Stream, own_key: Secret
) -> tuple[SignedMessage, bytes]:
    """Write this site's Deal message with its boxes to a file, and its own box to another.

    Returns:
        The message without the boxes, and the SHA-256 of all of it.

    Raises:
        InvalidUpdate: a value is too large to be shared; or as ``require_same_deal``, and no file is changed.
    """
    sid, dealing = state.descriptor.sid, build_scheme(state.descriptor, state.survivors)
    num_bytes, digests = ELEMENT_BYTES * dealing.num_elements(state.site), {}
    others = [holder for holder in dealing.members if holder != state.site]
    with member.files.create(sid, OWN) as own_file, member.files.create(sid, DEAL) as file:
        sealers = {state.site: StreamEncryptor(_own(state, own_key, OWN, num_bytes), own_file.write)}
        for place, holder in enumerate(others):
            key = derive_share_key(state, Kind.DEAL, state.site, holder)
            envelope = Envelope(key, sid, Kind.DEAL.label, state.site, holder, num_bytes)
            box = _BoxWriter(file, share_offset(len(dealing.members), num_bytes // ELEMENT_BYTES, place), holder)
            box.begin(ciphertext_size(num_bytes))
            digests[holder] = box
            sealers[holder] = StreamEncryptor(envelope, box.write)
        for part_NC in deal_share_chunks(dealing, state.site, vector_D, draw):
            for holder, row_C in zip(dealing.members, part_NC, strict=True):
                sealers[holder].write(to_bytes(row_C))
        signed = {holder: box.sha256.digest() for holder, box in digests.items()}
        deal = sign(member.key, Kind.DEAL, sid, Deal(state.view, signed).to_bytes())
        require_same_deal(state, deal)
        file.seek(0)
        file.write(deal.to_bytes() + encode_uint(len(others), 4))
    return deal, hash_deal_file(state, member)


def require_same_deal(state: SiteState, deal: SignedMessage) -> None:
    """Check that what is dealt again is what was dealt: its boxes are sealed under the same keys and nonces.

    Raises:
        InvalidUpdate: it is not, and must not leave.
    """
    if state.stage is Stage.DEALT and state.sharing is not None and deal.to_bytes() != state.sharing.deal:
        raise InvalidUpdate("the shares made again are not those that were signed; this round goes on without them")


def hash_deal_file(state: SiteState, member: Member) -> bytes:
    """The SHA-256 of the file that holds the Deal message."""
    found = hashlib.sha256()
    with member.files.open(state.descriptor.sid, DEAL) as file:
        while piece := file.read(IO_BYTES):
            found.update(piece)
    return found.digest()


class _BoxWriter:
    """Writes one box of many into the same file, and hashes it."""

    __slots__ = ("_at", "_file", "_holder", "sha256")

    def __init__(self, file: BinaryIO, at: int, holder: bytes) -> None:
        self._file, self._at, self._holder = file, at, holder
        self.sha256 = hashlib.sha256()

    def begin(self, num_bytes: int) -> None:
        """The head of the box: whose it is, and how long."""
        self._file.seek(self._at - SHARE_HEADER_BYTES)
        self._file.write(self._holder + encode_uint(num_bytes, 4))

    def write(self, sealed: bytes) -> None:
        """Some more of it."""
        self._file.seek(self._at)
        self._file.write(sealed)
        self.sha256.update(sealed)
        self._at += len(sealed)


def derive_share_keys(state: SiteState) -> dict[bytes, Secret]:
    """By dealer the key that opens its box for this site, its own among them."""
    assert state.sharing is not None  # noqa: S101  (deals are agreed on)
    return {
        deal.sender: state.sharing.own
        if deal.sender == state.site
        else derive_share_key(state, Kind.DEAL, deal.sender, state.site)
        for deal in state.sharing.deals
    }


@contextmanager
def open_share_readers(
    state: SiteState, keys: Mapping[bytes, Secret], member: Member
) -> Iterator[dict[bytes, ElementReader]]:
    """From where the boxes of these dealers are read, element after element."""
    session, wanted = state.descriptor, list_expected_shares(state)
    dealing = build_scheme(session, state.survivors)
    with ExitStack() as stack:
        boxes: dict[bytes, ElementReader] = {}
        for dealer, key in keys.items():
            num_bytes = ELEMENT_BYTES * dealing.num_elements(dealer)
            own = dealer == state.site
            name = OWN if own else wanted[dealer][0].hex()
            file = stack.enter_context(member.files.open(session.sid, name))
            sealed_as = Envelope(key, session.sid, Kind.DEAL.label, dealer, state.site, num_bytes)
            boxes[dealer] = StreamDecryptor(
                _own(state, key, OWN, num_bytes) if own else sealed_as, file.read
            ).read_elements
        yield boxes


def write_sums(
    state: SiteState, keys: Mapping[bytes, Secret], groups: Sequence[Mapping[bytes, int]], member: Member
) -> Secret:
    """Add up the shares of each group, by these weights, into a file; the key that opens it."""
    dealing, key = build_scheme(state.descriptor, state.survivors), generate_secret()
    num_bytes = ELEMENT_BYTES * dealing.columns * len(groups)
    with member.files.create(state.descriptor.sid, SUMMED) as file:
        sealer = StreamEncryptor(_own(state, key, SUMMED, num_bytes), file.write)
        for weights in groups:
            with open_share_readers(state, {site: keys[site] for site in weights}, member) as boxes:
                for sum_C in stream_sum_share(dealing, boxes, weights):
                    sealer.write(to_bytes(sum_C))
    return key


def reveal_sums(state: SiteState, key: Secret, num_sums: int, member: Member) -> bytes:
    """Write the sums as they are to the file that answers for them; its SHA-256.

    Raises:
        Corrupt: the file was changed.
    """
    dealing, sha256 = build_scheme(state.descriptor, state.survivors), hashlib.sha256()
    with member.files.create(state.descriptor.sid, ANSWER) as file:
        for plain in _opened(state, key, SUMMED, ELEMENT_BYTES * dealing.columns * num_sums, member):
            file.write(plain)
            sha256.update(plain)
    return sha256.digest()


def _own(state: SiteState, key: Secret, name: str, num_bytes: int) -> Envelope:
    return Envelope(key, state.descriptor.sid, f"file/{name}", state.site, state.site, num_bytes)


def _opened(state: SiteState, key: Secret, name: str, num_bytes: int, member: Member) -> Iterator[bytes]:
    with member.files.open(state.descriptor.sid, name) as file:
        opener = StreamDecryptor(_own(state, key, name, num_bytes), file.read)
        for _ in range(count_chunks(num_bytes)):
            chunk = opener.read_chunk()
            if chunk is None:
                raise Corrupt(f"the file {name!r} of a secure sum was changed since it was written")
            yield chunk.reveal_bytes()
