from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class JoinRequest(_message.Message):
    __slots__ = ("secret", "request_pem", "signing_key")
    SECRET_FIELD_NUMBER: _ClassVar[int]
    REQUEST_PEM_FIELD_NUMBER: _ClassVar[int]
    SIGNING_KEY_FIELD_NUMBER: _ClassVar[int]
    secret: str
    request_pem: str
    signing_key: bytes
    def __init__(self, secret: _Optional[str] = ..., request_pem: _Optional[str] = ..., signing_key: _Optional[bytes] = ...) -> None: ...

class JoinReply(_message.Message):
    __slots__ = ("certificate_pem",)
    CERTIFICATE_PEM_FIELD_NUMBER: _ClassVar[int]
    certificate_pem: str
    def __init__(self, certificate_pem: _Optional[str] = ...) -> None: ...

class RenewRequest(_message.Message):
    __slots__ = ("request_pem",)
    REQUEST_PEM_FIELD_NUMBER: _ClassVar[int]
    request_pem: str
    def __init__(self, request_pem: _Optional[str] = ...) -> None: ...

class RenewReply(_message.Message):
    __slots__ = ("certificate_pem",)
    CERTIFICATE_PEM_FIELD_NUMBER: _ClassVar[int]
    certificate_pem: str
    def __init__(self, certificate_pem: _Optional[str] = ...) -> None: ...

class RecoverRequest(_message.Message):
    __slots__ = ("certificate_pem", "request_pem")
    CERTIFICATE_PEM_FIELD_NUMBER: _ClassVar[int]
    REQUEST_PEM_FIELD_NUMBER: _ClassVar[int]
    certificate_pem: str
    request_pem: str
    def __init__(self, certificate_pem: _Optional[str] = ..., request_pem: _Optional[str] = ...) -> None: ...

class RecoverReply(_message.Message):
    __slots__ = ("renewal", "certificate_pem", "unix_seconds")
    RENEWAL_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_PEM_FIELD_NUMBER: _ClassVar[int]
    UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    renewal: str
    certificate_pem: str
    unix_seconds: float
    def __init__(self, renewal: _Optional[str] = ..., certificate_pem: _Optional[str] = ..., unix_seconds: _Optional[float] = ...) -> None: ...

class LocateRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LocateReply(_message.Message):
    __slots__ = ("addresses", "instance", "requires_attestation", "version")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_ATTESTATION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    instance: int
    requires_attestation: bool
    version: str
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., instance: _Optional[int] = ..., requires_attestation: bool = ..., version: _Optional[str] = ...) -> None: ...

class AttestationIdentity(_message.Message):
    __slots__ = ("certificates", "public_area")
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_AREA_FIELD_NUMBER: _ClassVar[int]
    certificates: _containers.RepeatedScalarFieldContainer[bytes]
    public_area: bytes
    def __init__(self, certificates: _Optional[_Iterable[bytes]] = ..., public_area: _Optional[bytes] = ...) -> None: ...

class AttestationChallenge(_message.Message):
    __slots__ = ("id", "pcrs", "nonce", "credential")
    ID_FIELD_NUMBER: _ClassVar[int]
    PCRS_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
    id: str
    pcrs: _containers.RepeatedScalarFieldContainer[int]
    nonce: bytes
    credential: bytes
    def __init__(self, id: _Optional[str] = ..., pcrs: _Optional[_Iterable[int]] = ..., nonce: _Optional[bytes] = ..., credential: _Optional[bytes] = ...) -> None: ...

class AttestationEvidence(_message.Message):
    __slots__ = ("challenge", "quote", "signature", "pcr_values", "tasks", "records_sha256")
    class TasksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    QUOTE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    PCR_VALUES_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_SHA256_FIELD_NUMBER: _ClassVar[int]
    challenge: str
    quote: bytes
    signature: bytes
    pcr_values: bytes
    tasks: _containers.ScalarMap[str, str]
    records_sha256: str
    def __init__(self, challenge: _Optional[str] = ..., quote: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., pcr_values: _Optional[bytes] = ..., tasks: _Optional[_Mapping[str, str]] = ..., records_sha256: _Optional[str] = ...) -> None: ...

class AttestationToken(_message.Message):
    __slots__ = ("token", "reference")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    token: str
    reference: str
    def __init__(self, token: _Optional[str] = ..., reference: _Optional[str] = ...) -> None: ...

class CandidatesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CandidatesReply(_message.Message):
    __slots__ = ("roster", "committee_roster")
    ROSTER_FIELD_NUMBER: _ClassVar[int]
    COMMITTEE_ROSTER_FIELD_NUMBER: _ClassVar[int]
    roster: bytes
    committee_roster: bytes
    def __init__(self, roster: _Optional[bytes] = ..., committee_roster: _Optional[bytes] = ...) -> None: ...
