from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Optional as _Optional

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
    __slots__ = ("addresses", "instance")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    instance: int
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., instance: _Optional[int] = ...) -> None: ...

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
