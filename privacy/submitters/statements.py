"""The requests that a submitter signs, and their encoding. The key is that of the operator's certificate."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Final, Literal

from pydantic import Field, PositiveInt

from ...core.configuration import Settings, validate_json
from ...errors import ConfigError, ProtocolError, SecureSumFailed
from ...plan import ApprovalReference, Name, Purpose
from ...protos.bounds import MAX_SIGNATURES_BYTES
from ..pki.certificates import is_signature, sign_message
from ..secagg.crypto.encoding import Reader, encode_list, encode_uint
from .sealed_keys import SealedKey
from .source import TaskSource

MAX_BUNDLE_BYTES: Final = MAX_SIGNATURES_BYTES
_LABEL: Final = b"foedus/submitters/v1/statement\0"  # no TLS handshake or certificate request starts like this
_LENGTH_BYTES: Final = 4


class RunRequest(Settings):
    """A new run. ``plan_json`` is the plan as fitted to the federation, before central DP's noise is calibrated."""

    kind: Literal["run"] = "run"
    plan_json: str


class QueryRequest(Settings):
    """A new analytics query. ``sha256`` is ``Query.digest``, which does not cover the other two fields."""

    kind: Literal["query"] = "query"
    sha256: str
    purpose: Purpose = ""
    approval_reference: ApprovalReference = ""


class ExtendRequest(Settings):
    """An extension of a run by ``rounds`` rounds, with the options of ``foedus run extend``."""

    kind: Literal["extend"] = "extend"
    rounds: PositiveInt
    target: float | None = None
    exceed_epsilon: bool = False


class AmendRequest(Settings):
    """An amendment of a run, with the options of ``foedus run amend``. A limit of None unsets its key."""

    kind: Literal["amend"] = "amend"
    add_sites: tuple[str, ...] = ()
    remove_sites: tuple[str, ...] = ()
    quorum: PositiveInt | None = None
    limits: dict[str, float | None] = Field(default_factory=dict)


Request = RunRequest | QueryRequest | ExtendRequest | AmendRequest


class Statement(Settings):
    """A request, together with everything that keeps it from being used elsewhere.

    Attributes:
        study: ID of the run or query. The submitter chooses it.
        signed_at: Unix time by the submitter's clock.
        previous: For an extension or amendment, the digest of the study's preceding statement.
        tabular_sha256: Digest of the tabular plan of which the run or query is a part, if there is one.
        sealed_key: The key of a homomorphic run, for its sites or for those that an amendment adds.
        source: The code of the run's task. An amendment's replaces the earlier one.
    """

    federation: Name
    study: Annotated[str, Field(pattern=r"^[0-9a-f]{12}$")]
    submitter: Name
    signed_at: Annotated[float, Field(ge=0, lt=1e11)]
    request: Annotated[Request, Field(discriminator="kind")]
    previous: str = ""
    tabular_sha256: str = ""
    sealed_key: SealedKey | None = None
    source: TaskSource | None = None


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """A statement with the exact bytes that were signed, the signer's public key (DER) and the ECDSA signature."""

    statement: Statement
    payload: bytes
    public_key: bytes
    signature: bytes

    @property
    def digest(self) -> str:
        """Hex SHA-256 of the signed bytes. It leaves out the signature, of which anyone can derive a second one."""
        return hashlib.sha256(self.payload).hexdigest()

    @property
    def key_sha256(self) -> str:
        """Fingerprint of the signer's key, as on the list of submitters."""
        return hashlib.sha256(self.public_key).hexdigest()

    @property
    def is_intact(self) -> bool:
        """Whether the signature is valid under the enclosed key."""
        return is_signature(self.public_key, self.signature, _LABEL + self.payload)

    def to_bytes(self) -> bytes:
        """Encode the payload, the key and the signature."""
        return _pack([self.payload, self.public_key, self.signature])

    @staticmethod
    def from_bytes(data: bytes) -> SignedStatement:
        """Decode a statement without verifying it, or raise ``ProtocolError``."""
        try:
            payload, public_key, signature = _unpack(data)
            statement = validate_json(Statement, payload.decode(), "the submitter's statement")
        except (ValueError, ConfigError) as error:
            raise ProtocolError(f"invalid signature of a study: {error}") from None
        return SignedStatement(statement, payload, public_key, signature)


def sign_statement(statement: Statement, key_pem: bytes) -> SignedStatement:
    """Sign a statement with an operator's private key."""
    payload = statement.model_dump_json().encode()
    return SignedStatement(statement, payload, *sign_message(key_pem, _LABEL + payload))


def list_sources(chain: Iterable[SignedStatement]) -> list[TaskSource]:
    """Return the versions of the code that a run's statements bring, oldest first."""
    return [signed.statement.source for signed in chain if signed.statement.source is not None]


def hash_tabular(tabular_json: str) -> str:
    """Return the value of ``Statement.tabular_sha256``."""
    return hashlib.sha256(tabular_json.encode()).hexdigest() if tabular_json else ""


def encode_bundle(submitters: bytes, statements: Sequence[bytes]) -> bytes:
    """Encode what a site needs to verify a study: the list of submitters, which may be empty, and its statements."""
    return _pack([submitters, *statements]) if submitters or statements else b""


def decode_bundle(data: bytes) -> tuple[bytes, list[bytes]]:
    """Invert ``encode_bundle``, or raise ``ProtocolError``."""
    submitters, *statements = (data and _unpack(data)) or [b""]
    return submitters, statements


def _pack(parts: Sequence[bytes]) -> bytes:
    return encode_list(encode_uint(len(part), _LENGTH_BYTES) + part for part in parts)


def _unpack(data: bytes) -> list[bytes]:
    if len(data) > MAX_BUNDLE_BYTES:
        raise ProtocolError(f"a study's signatures have {len(data)} bytes, at most {MAX_BUNDLE_BYTES} are allowed")
    try:
        reader = Reader(data, "a study's signatures")
        parts = [reader.take(reader.number(_LENGTH_BYTES)) for _ in range(reader.count(_LENGTH_BYTES))]
        reader.end()
    except SecureSumFailed as error:
        raise ProtocolError(str(error)) from None
    return parts
