"""The entries of a merge ledger: what a site did with models, sealed with its signature."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, TypeAlias

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from pydantic import Field, TypeAdapter, ValidationError

from ...errors import Corrupt
from .merkle import proof, root, root_from_proof

Sha256: TypeAlias = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]

Kind: TypeAlias = Literal["gossip", "leader", "cyclic"]

_SIGNED: Final = b"foedus/merges/1\0"


@dataclass(frozen=True, slots=True, kw_only=True)
class Seal:
    """What binds a site to an entry of its ledger and to all before it; good by itself, in anybody's hands.

    Attributes:
        federation, run, site: whose ledger of which run.
        key: the site's Ed25519 key, as on the roster.
        number: the entry's in the ledger, from 1.
        previous: the hash of the line before it, zeros before the first.
        deed_sha256: of what was done, as ``canonical`` writes it.
        signature: with the key, over all this.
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
        """Whether the key has signed it."""
        return _genuine(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeInput:
    """A model that went into a merge: whose, the SHA-256 of the file that was sent, and what it weighed."""

    site: str
    sha256: Sha256
    weight: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SendAction:
    """The site hands over its model, or what it makes of it for each: ``parcels`` are (receiver, SHA-256)."""

    round: int
    attempt: int
    parcels: tuple[tuple[str, Sha256], ...]
    deed: Literal["handed"] = "handed"


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeAction:
    """The site has made a model of its own and others'.

    Attributes:
        kind: "gossip", for itself; "leader", for all whose models are in it; "cyclic", where it goes on with another's.
        rule: by which it was merged, as a plan names it.
        output: the SHA-256 under which the model is known.
        num_inputs, inputs_root: the Merkle tree of the inputs, by site.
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
class Receipt:
    """Proof by who merged that a site's model is in it, without a word of the others'.

    Attributes:
        seal: of who merged.
        input: the site's.
        place: its place among the inputs, from 0.
        beside: the hashes that lead from it to ``merged.inputs_root``.
    """

    seal: Seal
    merged: MergeAction
    input: MergeInput
    place: int
    beside: tuple[Sha256, ...]

    @property
    def genuine(self) -> bool:
        """Whether it proves what it says."""
        hashes = [bytes.fromhex(digest) for digest in self.beside]
        found = root_from_proof(to_canonical_json(self.input), self.place, self.merged.num_inputs, hashes)
        return (
            found == bytes.fromhex(self.merged.inputs_root)
            and self.seal.deed_sha256 == hash_action(self.merged)
            and self.seal.genuine
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AdoptAction:
    """The site has taken over what another made of its model and others': its countersignature."""

    receipt: Receipt
    deed: Literal["adopted"] = "adopted"

    @property
    def round(self) -> int:
        """In which it was merged."""
        return self.receipt.merged.round

    @property
    def attempt(self) -> int:
        """In which it was merged."""
        return self.receipt.merged.attempt


LedgerAction: TypeAlias = Annotated[SendAction | MergeAction | AdoptAction, Field(discriminator="deed")]


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A line of the ledger.

    Attributes:
        inputs: those of a merge, by site.
        heads: the seals with which other sites' ledgers ended when their models came: who keeps them can tell if
            these ledgers are rewritten or cut off later.
    """

    seal: Seal
    deed: LedgerAction
    inputs: tuple[MergeInput, ...] = ()
    heads: tuple[Seal, ...] = ()

    def receipt(self, site: str) -> Receipt:
        """For a site whose model is among the inputs of this merge."""
        assert isinstance(self.deed, MergeAction)  # noqa: S101  (nothing else has inputs)
        place = [one.site for one in self.inputs].index(site)
        beside = proof([_leaf(one) for one in self.inputs], place)
        return Receipt(
            seal=self.seal,
            merged=self.deed,
            input=self.inputs[place],
            place=place,
            beside=tuple(digest.hex() for digest in beside),
        )


def to_canonical_json(value: Seal | MergeInput | SendAction | MergeAction | AdoptAction | Receipt | Entry) -> bytes:
    """The one way to write a value: JSON with sorted keys, without blanks or line breaks."""
    return json.dumps(value, default=_as_dict, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def _as_dict(value: Any) -> dict[str, Any]:
    return {field: getattr(value, field) for field in value.__slots__}


def hash_action(deed: SendAction | MergeAction | AdoptAction) -> str:
    """By which a seal names a deed."""
    return hashlib.sha256(to_canonical_json(deed)).hexdigest()


def inputs_root(inputs: Iterable[MergeInput]) -> str:
    """The root of their Merkle tree, in hex."""
    return root([_leaf(one) for one in inputs]).hex()


@lru_cache(maxsize=1024)
def _leaf(one: MergeInput) -> bytes:
    return to_canonical_json(one)  # of as many receipts as there are inputs, each needs them all


def sign_seal(key: Ed25519PrivateKey, seal: Seal) -> Seal:
    """The seal with its signature."""
    return replace(seal, signature=key.sign(_signed_bytes(seal)).hex())


def read_entry(text: bytes) -> Entry:
    """A ledger's entry, from anybody; whether it is true is for others to check.

    Raises:
        Corrupt: it is none, or not written as ``canonical`` does.
    """
    found: Entry = _read(_ENTRY, text)
    return found


def read_seal(text: bytes) -> Seal:
    """A seal, likewise.

    Raises:
        Corrupt: it is none.
    """
    found: Seal = _read(_SEAL, text)
    return found


def read_receipt(text: bytes) -> Receipt:
    """A receipt, likewise.

    Raises:
        Corrupt: it is none.
    """
    found: Receipt = _read(_RECEIPT, text)
    return found


_ENTRY, _SEAL, _RECEIPT = TypeAdapter(Entry), TypeAdapter(Seal), TypeAdapter(Receipt)


def _read(kind: TypeAdapter[Any], text: bytes) -> Any:
    try:
        found = kind.validate_json(text)
        if to_canonical_json(found) == text:
            return found
    except (ValidationError, ValueError):
        pass
    raise Corrupt(
        f"this is nothing that a merge ledger holds: {text[:80]!r}", hint="a newer foedus may have written it"
    )


@lru_cache(1 << 14)  # many neighbours hold the same
def _genuine(seal: Seal) -> bool:
    try:
        public = Ed25519PublicKey.from_public_bytes(bytes.fromhex(seal.key))
        public.verify(bytes.fromhex(seal.signature), _signed_bytes(seal))
    except (InvalidSignature, ValueError):
        return False
    return True


def _signed_bytes(seal: Seal) -> bytes:
    return _SIGNED + to_canonical_json(replace(seal, signature=""))
