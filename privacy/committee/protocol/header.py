"""The signed header of a site's contribution, and the encrypted seeds in it."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ....errors import InvalidUpdate, SecureSumFailed
from ...secagg.crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES, Reader, encode_uint
from ...secagg.crypto.keys import (
    KEY_BYTES,
    TAG_BYTES,
    agree,
    decrypt,
    derive,
    encrypt,
    generate_secret,
    load_private_key,
)
from ...secagg.crypto.roster import Roster
from ...secagg.crypto.signing import SIGNATURE_BYTES, is_valid_signature, site_id
from ...secrets import Secret
from ..roster import MAX_CANDIDATES, NUM_MEMBERS
from ..upload_limits import UploadLimits
from .descriptor import RoundDescriptor
from .encoding import LABEL, decoding, encode_indices, read_indices

MAX_HEADER_BYTES: Final = 1536
_BOX: Final = "committee/box"


@dataclass(frozen=True, slots=True)
class ContributionHeader:
    """A site's signed description of its upload, which is masked with one seed per candidate.

    Attributes:
        site: The site's id on the roster.
        sha256: SHA-256 of the uploaded file.
        ephemeral_key: X25519 public key for the boxes.
        commitments: Commitment to each seed.
        allowed: Indices of the candidates that the site accepts as members, in ascending order.
        boxes: For each allowed candidate i, all seeds except seed i, encrypted to its exchange key.
        signature: Ed25519 over "foedus/committee/v1/contribution" ‖ 0 ‖ the other fields.
        limits: What the members must check before the upload enters a result. Only a header in a stored stage
            can lack them, since removing them breaks the signature.
    """

    descriptor_digest: bytes
    site: bytes
    sha256: bytes
    ephemeral_key: bytes
    commitments: tuple[bytes, ...]
    allowed: tuple[int, ...]
    boxes: tuple[bytes, ...] = field(repr=False)
    signature: bytes = field(default=b"", repr=False)
    limits: UploadLimits | None = None

    def _encode_fields(self) -> bytes:
        fixed = self.descriptor_digest + self.site + self.sha256 + self.ephemeral_key
        commitments = encode_uint(len(self.commitments), 1) + b"".join(self.commitments)
        return fixed + commitments + encode_indices(self.allowed) + b"".join(self.boxes)

    def _signed_bytes(self) -> bytes:
        return LABEL + b"contribution\0" + self._encode_fields() + _encode_limits(self.limits)

    def sign(self, signer: Ed25519PrivateKey) -> ContributionHeader:
        """Return a signed copy."""
        return replace(self, signature=signer.sign(self._signed_bytes()))

    def verify(self, descriptor: RoundDescriptor, roster: Roster) -> None:
        """Check everything that needs no private key. The caller checks the file's size and ``sha256``.

        Raises:
            InvalidUpdate: The header is for another descriptor, or is not signed by a site that may contribute.
        """
        whose = f"the contribution of site {self.site.hex()}"
        if self.descriptor_digest != descriptor.digest or len(self.commitments) != len(descriptor.candidates):
            raise InvalidUpdate(f"{whose} was made for another round descriptor")
        key = roster.by_id.get(self.site)
        if key is None or descriptor.discount(self.site) is None:
            raise InvalidUpdate(f"{whose} comes from a site that is not on the roster or not in this round")
        if len(self.allowed) < NUM_MEMBERS:
            raise InvalidUpdate(f"{whose} allows {len(self.allowed)} candidates, but a committee has {NUM_MEMBERS}")
        if not is_valid_signature(key, self.signature, self._signed_bytes()):
            raise InvalidUpdate(f"{whose} has an invalid signature")

    def is_committed(self, index: int, seed: Secret) -> bool:
        """Return whether ``seed`` is the seed with this index."""
        return _commit(self.descriptor_digest, self.site, index, seed) == self.commitments[index]

    def open_box(self, candidate: int, private_key: X25519PrivateKey) -> Mapping[int, Secret] | None:
        """Return a candidate's seeds by index, or None if they cannot be decrypted or contradict the commitments."""
        try:
            key = _derive_box_key(self, candidate, agree(private_key, self.ephemeral_key))
        except SecureSumFailed:
            return None
        box, receiver = self.boxes[self.allowed.index(candidate)], encode_uint(candidate, 1)
        plain = decrypt(key, box, sid=self.descriptor_digest, kind=_BOX, sender=self.site, receiver=receiver)
        if plain is None:
            return None
        reader = Reader(plain.reveal_bytes(), "a box")
        seeds = {index: Secret(reader.take(KEY_BYTES)) for index in range(len(self.commitments)) if index != candidate}
        return seeds if all(self.is_committed(index, seed) for index, seed in seeds.items()) else None

    def to_bytes(self) -> bytes:
        """Encode the fields in order. ``commitments`` has a one-byte count, and ``allowed`` is a one-byte mask."""
        return self._encode_fields() + self.signature + _encode_limits(self.limits)

    @staticmethod
    def from_bytes(data: bytes) -> ContributionHeader:
        """Decode a header without verifying it, or raise ``ProtocolError``."""
        with decoding(data, "a contribution header", MAX_HEADER_BYTES) as reader:
            fixed = [reader.take(size) for size in (DIGEST_BYTES, SITE_ID_BYTES, DIGEST_BYTES, KEY_BYTES)]
            count = reader.number(1)
            if not NUM_MEMBERS <= count <= MAX_CANDIDATES:
                raise ValueError(f"it has {count} commitments, expected {NUM_MEMBERS} to {MAX_CANDIDATES}")
            commitments = tuple(reader.take(DIGEST_BYTES) for _ in range(count))
            allowed = read_indices(reader, count)
            boxes = tuple(reader.take((count - 1) * KEY_BYTES + TAG_BYTES) for _ in allowed)
            digest, site, sha256, key = fixed
            signature = reader.take(SIGNATURE_BYTES)
            limits = None if reader.at_end else _read_limits(reader)
            return ContributionHeader(digest, site, sha256, key, commitments, allowed, boxes, signature, limits)


def create_header(
    descriptor: RoundDescriptor,
    signer: Ed25519PrivateKey,
    sha256: bytes,
    seeds: Sequence[Secret],
    allowed: Collection[int],
    limits: UploadLimits,
) -> ContributionHeader:
    """Commit to the seeds, encrypt them to the allowed candidates, and sign the result."""
    site, digest = site_id(signer.public_key().public_bytes_raw()), descriptor.digest
    ephemeral = load_private_key(generate_secret())
    commitments = tuple(_commit(digest, site, index, seed) for index, seed in enumerate(seeds))
    public = ephemeral.public_key().public_bytes_raw()
    header = ContributionHeader(digest, site, sha256, public, commitments, tuple(sorted(set(allowed))), ())
    boxes = []
    for candidate in header.allowed:
        key = _derive_box_key(header, candidate, agree(ephemeral, descriptor.candidates[candidate].exchange_key))
        plain = b"".join(seed.reveal_bytes() for index, seed in enumerate(seeds) if index != candidate)
        boxes.append(encrypt(key, plain, sid=digest, kind=_BOX, sender=site, receiver=encode_uint(candidate, 1)))
    return replace(header, boxes=tuple(boxes), limits=limits).sign(signer)


def _encode_limits(limits: UploadLimits | None) -> bytes:
    if limits is None:
        return b""
    counts = (limits.min_uploads, limits.min_honest, limits.colluding_percent, limits.min_colluders)
    flags = limits.forbids_exposure | limits.allows_weights << 1
    return b"".join(encode_uint(count, 2) for count in counts) + encode_uint(flags, 1)


def _read_limits(reader: Reader) -> UploadLimits:
    min_uploads, min_honest, percent, min_colluders = (reader.number(2) for _ in range(4))
    if (flags := reader.number(1)) > 3:
        raise ValueError(f"its limits end with {flags}, expected 0 to 3")
    return UploadLimits(min_uploads, min_honest, percent, min_colluders, bool(flags & 1), bool(flags & 2))


def _commit(descriptor_digest: bytes, site: bytes, index: int, seed: Secret) -> bytes:
    context = descriptor_digest + site + encode_uint(index, 1)
    return hashlib.sha256(LABEL + b"commitment\0" + context + seed.reveal_bytes()).digest()


def _derive_box_key(header: ContributionHeader, candidate: int, shared: Secret) -> Secret:
    return derive(header.descriptor_digest, shared, _BOX, header.site, encode_uint(candidate, 1), header.ephemeral_key)
