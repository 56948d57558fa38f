"""Signed entries of a merge ledger, a site's record of the models that it sent and merged in a gossip run.

Field names and tags are hashed and signed, so they must not change: ``deed`` is an action, ``seal`` a signed head.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, TypeAlias, TypeVar

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from pydantic import Field, TypeAdapter, ValidationError

from ...errors import Corrupt
from .merkle import proof, root, root_from_proof

Sha256: TypeAlias = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]

Kind: TypeAlias = Literal["gossip", "leader", "cyclic"]

_SIGNED: Final = b"foedus/merges/1\0"  # domain separation prefix of signatures


@dataclass(frozen=True, slots=True, kw_only=True)
class Seal:
    """Signed ledger head, which commits a site to an entry and all earlier ones. Anyone can verify it.

    Attributes:
        federation, run, site: Identify the ledger.
        key: The site's Ed25519 public key from the roster, in hex.
        number: Position of the entry, from 1.
        previous: Hash of the previous line, or zeros for the first entry.
        deed_sha256: ``hash_action`` of the entry's action.
        signature: Signature over all other fields.
    """

    federation: str
    run: str
    site: str
    key: Sha256
    number: int
    previous: Sha256
    deed_sha256: Sha256
    unix_seconds: float
    signature: str = ""

    @property
    def genuine(self) -> bool:
        """True if the signature is valid for ``key``."""
        return _has_valid_signature(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeInput:
    """Input of a merge: the sending site, the SHA-256 of the file it sent, and its weight."""

    site: str
    sha256: Sha256
    weight: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SendAction:
    """Record that the site sent its model. ``parcels`` lists the receiver and SHA-256 of each message."""

    round: int
    attempt: int
    parcels: tuple[tuple[str, Sha256], ...]
    deed: Literal["handed"] = "handed"


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeAction:
    """Record that the site merged models.

    Attributes:
        kind: "gossip" for a local mix, "leader" for a global merge, or "cyclic" for taking over another site's model.
        rule: Name of the rule or mixing method, as in the plan.
        output: SHA-256 of the merged model.
        num_inputs, inputs_root: Size and root of the Merkle tree of the inputs, ordered by site.
    """

    round: int
    attempt: int
    kind: Kind
    rule: str
    output: Sha256
    num_inputs: int
    inputs_root: Sha256
    deed: Literal["merged"] = "merged"


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeReceipt:
    """Proof that a merge includes a site's model, which does not list the other inputs.

    Attributes:
        seal: Signed head of the merging site.
        input: The included model.
        place: Its index among the inputs.
        beside: Merkle inclusion proof, the sibling hashes up to ``merged.inputs_root``.
    """

    seal: Seal
    merged: MergeAction
    input: MergeInput
    place: int
    beside: tuple[Sha256, ...]

    @property
    def genuine(self) -> bool:
        """True if the inclusion proof and the signature are valid."""
        hashes = [bytes.fromhex(digest) for digest in self.beside]
        result = root_from_proof(to_canonical_json(self.input), self.place, self.merged.num_inputs, hashes)
        return (
            result == bytes.fromhex(self.merged.inputs_root)
            and self.seal.deed_sha256 == hash_action(self.merged)
            and self.seal.genuine
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AdoptAction:
    """Record that the site adopted a leader's merged model, which countersigns the receipt."""

    receipt: MergeReceipt
    deed: Literal["adopted"] = "adopted"

    @property
    def round(self) -> int:
        """Round of the merge."""
        return self.receipt.merged.round

    @property
    def attempt(self) -> int:
        """Attempt number of the merge."""
        return self.receipt.merged.attempt


LedgerAction: TypeAlias = Annotated[SendAction | MergeAction | AdoptAction, Field(discriminator="deed")]


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One line of a merge ledger.

    Attributes:
        deed: The recorded action.
        inputs: Inputs of a merge, ordered by site.
        heads: Signed heads that arrived with the peers' models. They expose later rewriting or truncation.
    """

    seal: Seal
    deed: LedgerAction
    inputs: tuple[MergeInput, ...] = ()
    heads: tuple[Seal, ...] = ()

    def receipt(self, site: str) -> MergeReceipt:
        """Build the receipt for a site whose model is an input of this merge."""
        assert isinstance(self.deed, MergeAction)  # noqa: S101  (nothing else has inputs)
        index = [one.site for one in self.inputs].index(site)
        siblings = proof([_leaf(one) for one in self.inputs], index)
        return MergeReceipt(
            seal=self.seal,
            merged=self.deed,
            input=self.inputs[index],
            place=index,
            beside=tuple(digest.hex() for digest in siblings),
        )


def to_canonical_json(
    value: Seal | MergeInput | SendAction | MergeAction | AdoptAction | MergeReceipt | Entry,
) -> bytes:
    """Serialise a value as JSON with sorted keys and no whitespace."""
    return json.dumps(value, default=_as_dict, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def _as_dict(value: Any) -> dict[str, Any]:
    return {field: getattr(value, field) for field in value.__slots__}


def hash_action(deed: SendAction | MergeAction | AdoptAction) -> str:
    """Return the hex SHA-256 by which a signed head refers to an action."""
    return hashlib.sha256(to_canonical_json(deed)).hexdigest()


def inputs_root(inputs: Iterable[MergeInput]) -> str:
    """Return the Merkle root of the inputs, in hex."""
    return root([_leaf(one) for one in inputs]).hex()


@lru_cache(maxsize=1024)
def _leaf(one: MergeInput) -> bytes:
    return to_canonical_json(one)  # cached, because each of n receipts needs all n leaves


def sign_seal(key: Ed25519PrivateKey, seal: Seal) -> Seal:
    """Return a signed copy of a ledger head."""
    return replace(seal, signature=key.sign(_signed_bytes(seal)).hex())


def read_entry(text: bytes) -> Entry:
    """Parse an untrusted entry without verifying it. Raise ``Corrupt`` unless it is canonical JSON."""
    return _read(_ENTRY, text)


def read_seal(text: bytes) -> Seal:
    """Parse an untrusted signed head, like ``read_entry``."""
    return _read(_SEAL, text)


def read_receipt(text: bytes) -> MergeReceipt:
    """Parse an untrusted receipt, like ``read_entry``."""
    return _read(_RECEIPT, text)


_Record = TypeVar("_Record", Entry, Seal, MergeReceipt)
_ENTRY, _SEAL, _RECEIPT = TypeAdapter(Entry), TypeAdapter(Seal), TypeAdapter(MergeReceipt)


def _read(kind: TypeAdapter[_Record], text: bytes) -> _Record:
    try:
        result = kind.validate_json(text)
        if to_canonical_json(result) == text:
            return result
    except (ValidationError, ValueError):
        pass
    raise Corrupt(f"invalid merge ledger record: {text[:80]!r}", hint="a newer foedus may have written it")


@lru_cache(1 << 14)  # many neighbours hold the same head
def _has_valid_signature(seal: Seal) -> bool:
    try:
        public = Ed25519PublicKey.from_public_bytes(bytes.fromhex(seal.key))
        public.verify(bytes.fromhex(seal.signature), _signed_bytes(seal))
    except (InvalidSignature, ValueError):
        return False
    return True


def _signed_bytes(seal: Seal) -> bytes:
    return _SIGNED + to_canonical_json(replace(seal, signature=""))
