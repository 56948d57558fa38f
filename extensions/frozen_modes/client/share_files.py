"""A site's encrypted files for secret shares that are too large for a message ("out of band").

The state then stores each encrypted file's key instead of the data. Erasing the key makes the file unreadable, and the
file is deleted too. At most one chunk of each share is in memory at a time.
A dealer sends its shares (a "deal") to holders. Shape suffixes: D coordinates, N holders, C columns of a chunk.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import BinaryIO

import numpy as np

from ....errors import Corrupt, InvalidUpdate
from ....privacy.secagg.client.member import Member
from ....privacy.secagg.client.state import SiteState, Stage
from ....privacy.secagg.crypto.encoding import encode_uint
from ....privacy.secagg.crypto.keys import derive, generate_secret
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from ....privacy.secagg.crypto.stream_encryption import (
    Envelope,
    StreamDecryptor,
    StreamEncryptor,
    ciphertext_size,
    count_chunks,
)
from ....privacy.secrets import Secret
from ..protocol.dealing import ElementReader, build_scheme, deal_share_chunks, stream_sum_share
from ..protocol.element_stream import ElementDecryptor
from ..protocol.share_messages import Deal, share_offset
from ..protocol.share_sizes import SHARE_HEADER_BYTES, is_out_of_band
from ..sharing.field import ELEMENT_BYTES, Integers, Stream, to_bytes
from .sketching import derive_share_key

# File names: this site's update, its outgoing shares, its own share, and its share of the sum (stored, then as sent).
# A share from another site is named by its hex SHA-256.
VECTOR, DEAL, OWN, SUMMED, ANSWER = "vector", "deal", "own", "summed", "answer"
IO_BYTES = 1 << 20


def list_needed_files(state: SiteState) -> frozenset[str]:
    """Return the names of the files still needed. Delete the others only after this state is stored."""
    if not is_out_of_band(state.descriptor) or not state.answers:
        return frozenset()
    sharing = state.sharing
    match state.stage:
        case Stage.DEALT:
            return frozenset({VECTOR, DEAL, OWN})
        case Stage.AGREED | Stage.CONFIRMED | Stage.ANSWERED:
            names = [sha256.hex() for sha256, _ in list_expected_shares(state).values()] if sharing else []
            return frozenset({OWN, *names})
        case Stage.ACKED:
            return frozenset({SUMMED})
        case Stage.REVEALED:
            return frozenset({ANSWER})
        case _:
            return frozenset()


def list_expected_shares(state: SiteState) -> dict[bytes, tuple[bytes, int]]:
    """Return the signed SHA-256 and the size of each other dealer's encrypted share for this site."""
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
    """Return the name of the file to upload with a reply, or "" if there is none."""
    if not is_out_of_band(state.descriptor):
        return ""
    return {Kind.MASKED: DEAL, Kind.SUM: ANSWER}.get(Kind(reply[0]), "")


def write_vector(state: SiteState, words_D: Words, draw: Secret, member: Member) -> Secret:
    """Write this site's quantised update to an encrypted file, and return the key."""
    key = derive(state.descriptor.sid, draw, "file/vector")
    with member.files.create(state.descriptor.sid, VECTOR) as file:
        encryptor = StreamEncryptor(_local_envelope(state, key, VECTOR, words_D.nbytes), file.write)
        for start in range(0, len(words_D), IO_BYTES):
            encryptor.write(words_D[start : start + IO_BYTES].astype("<u4").tobytes())
    return key


def read_vector(state: SiteState, key: Secret, member: Member) -> Integers:
    """Read the int32 update written by ``write_vector``. Raises ``Corrupt`` if the file was modified."""
    values_D = np.empty(state.descriptor.num_words, "<i4")
    filled = 0
    for plain in _read_chunks(state, key, VECTOR, values_D.nbytes, member):
        values_D.view(np.uint8)[filled : filled + len(plain)] = np.frombuffer(plain, np.uint8)
        filled += len(plain)
    return values_D


def write_deal(
    state: SiteState, vector_D: Integers, member: Member, draw: Stream, own_key: Secret
) -> tuple[SignedMessage, bytes]:
    """Write this site's Deal message with its encrypted shares to one file, and its own share to another.

    Returns:
        The signed message without the shares, and the SHA-256 of the whole deal file.

    Raises:
        InvalidUpdate: a value is too large to share, or ``require_same_deal`` fails. No file is changed.
    """
    sid, dealing = state.descriptor.sid, build_scheme(state.descriptor, state.survivors)
    num_bytes, writers = ELEMENT_BYTES * dealing.num_elements(state.site), {}
    others = [holder for holder in dealing.members if holder != state.site]
    with member.files.create(sid, OWN) as own_file, member.files.create(sid, DEAL) as file:
        encryptors = {state.site: StreamEncryptor(_local_envelope(state, own_key, OWN, num_bytes), own_file.write)}
        for index, holder in enumerate(others):
            key = derive_share_key(state, Kind.DEAL, state.site, holder)
            envelope = Envelope(key, sid, Kind.DEAL.label, state.site, holder, num_bytes)
            writer = _ShareWriter(file, share_offset(len(dealing.members), num_bytes // ELEMENT_BYTES, index), holder)
            writer.begin(ciphertext_size(num_bytes))
            writers[holder] = writer
            encryptors[holder] = StreamEncryptor(envelope, writer.write)
        for part_NC in deal_share_chunks(dealing, state.site, vector_D, draw):
            for holder, row_C in zip(dealing.members, part_NC, strict=True):
                encryptors[holder].write(to_bytes(row_C))
        signed = {holder: writer.sha256.digest() for holder, writer in writers.items()}
        deal = sign(member.key, Kind.DEAL, sid, Deal(state.view, signed).to_bytes())
        require_same_deal(state, deal)
        file.seek(0)
        file.write(deal.to_bytes() + encode_uint(len(others), 4))
    return deal, hash_deal_file(state, member)


def require_same_deal(state: SiteState, deal: SignedMessage) -> None:
    """Check that a regenerated deal equals the original, because it is encrypted with the same keys and nonces.

    Raises:
        InvalidUpdate: the deal differs and must not be sent.
    """
    if state.stage is Stage.DEALT and state.sharing is not None and deal.to_bytes() != state.sharing.deal:
        raise InvalidUpdate(
            "the regenerated secret shares of this site's update differ from those that were signed; the round "
            "continues without them"
        )


def hash_deal_file(state: SiteState, member: Member) -> bytes:
    """Return the SHA-256 of the deal file."""
    digest = hashlib.sha256()
    with member.files.open(state.descriptor.sid, DEAL) as file:
        while chunk := file.read(IO_BYTES):
            digest.update(chunk)
    return digest.digest()


class _ShareWriter:
    """Writer that stores one encrypted share at its offset in the deal file, and hashes it."""

    __slots__ = ("_file", "_holder", "_offset", "sha256")

    def __init__(self, file: BinaryIO, offset: int, holder: bytes) -> None:
        self._file, self._offset, self._holder = file, offset, holder
        self.sha256 = hashlib.sha256()

    def begin(self, num_bytes: int) -> None:
        """Write the header: the holder's id and the ciphertext size."""
        self._file.seek(self._offset - SHARE_HEADER_BYTES)
        self._file.write(self._holder + encode_uint(num_bytes, 4))

    def write(self, ciphertext: bytes) -> None:
        """Append ciphertext."""
        self._file.seek(self._offset)
        self._file.write(ciphertext)
        self.sha256.update(ciphertext)
        self._offset += len(ciphertext)


def derive_share_keys(state: SiteState) -> dict[bytes, Secret]:
    """Return the decryption key of each dealer's share for this site, including its own."""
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
    """Open a decrypting reader for the share of each dealer in ``keys``."""
    session, expected = state.descriptor, list_expected_shares(state)
    dealing = build_scheme(session, state.survivors)
    with ExitStack() as stack:
        readers: dict[bytes, ElementReader] = {}
        for dealer, key in keys.items():
            num_bytes = ELEMENT_BYTES * dealing.num_elements(dealer)
            own = dealer == state.site
            name = OWN if own else expected[dealer][0].hex()
            file = stack.enter_context(member.files.open(session.sid, name))
            envelope = Envelope(key, session.sid, Kind.DEAL.label, dealer, state.site, num_bytes)
            readers[dealer] = ElementDecryptor(
                _local_envelope(state, key, OWN, num_bytes) if own else envelope, file.read
            ).read_elements
        yield readers


def write_sums(
    state: SiteState, keys: Mapping[bytes, Secret], groups: Sequence[Mapping[bytes, int]], member: Member
) -> Secret:
    """Write each group's weighted sum of shares to an encrypted file, and return the key."""
    dealing, key = build_scheme(state.descriptor, state.survivors), generate_secret()
    num_bytes = ELEMENT_BYTES * dealing.columns * len(groups)
    with member.files.create(state.descriptor.sid, SUMMED) as file:
        encryptor = StreamEncryptor(_local_envelope(state, key, SUMMED, num_bytes), file.write)
        for weights in groups:
            with open_share_readers(state, {site: keys[site] for site in weights}, member) as readers:
                for sum_C in stream_sum_share(dealing, readers, weights):
                    encryptor.write(to_bytes(sum_C))
    return key


def reveal_sums(state: SiteState, key: Secret, num_sums: int, member: Member) -> bytes:
    """Decrypt the shares of the sums into the file to upload, and return its SHA-256.

    Raises:
        Corrupt: the file was changed.
    """
    dealing, sha256 = build_scheme(state.descriptor, state.survivors), hashlib.sha256()
    with member.files.create(state.descriptor.sid, ANSWER) as file:
        for plain in _read_chunks(state, key, SUMMED, ELEMENT_BYTES * dealing.columns * num_sums, member):
            file.write(plain)
            sha256.update(plain)
    return sha256.digest()


def _local_envelope(state: SiteState, key: Secret, name: str, num_bytes: int) -> Envelope:
    return Envelope(key, state.descriptor.sid, f"file/{name}", state.site, state.site, num_bytes)


def _read_chunks(state: SiteState, key: Secret, name: str, num_bytes: int, member: Member) -> Iterator[bytes]:
    with member.files.open(state.descriptor.sid, name) as file:
        decryptor = StreamDecryptor(_local_envelope(state, key, name, num_bytes), file.read)
        for _ in range(count_chunks(num_bytes)):
            chunk = decryptor.read_chunk()
            if chunk is None:
                raise Corrupt(f"the secure aggregation file {name!r} was changed since it was written")
            yield chunk.reveal_bytes()
