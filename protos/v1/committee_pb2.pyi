from foedus.protos.v1 import common_pb2 as _common_pb2
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MemberMessage(_message.Message):
    __slots__ = ("job_sha256", "chunk", "prepared", "progress", "report", "refusal", "instance")
    JOB_SHA256_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    PREPARED_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    job_sha256: str
    chunk: _common_pb2.Chunk
    prepared: bool
    progress: int
    report: bytes
    refusal: MemberRefusal
    instance: int
    def __init__(self, job_sha256: _Optional[str] = ..., chunk: _Optional[_Union[_common_pb2.Chunk, _Mapping]] = ..., prepared: bool = ..., progress: _Optional[int] = ..., report: _Optional[bytes] = ..., refusal: _Optional[_Union[MemberRefusal, _Mapping]] = ..., instance: _Optional[int] = ...) -> None: ...

class MemberRefusal(_message.Message):
    __slots__ = ("code", "reason")
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    code: str
    reason: str
    def __init__(self, code: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class JobEvent(_message.Message):
    __slots__ = ("start", "lost", "resume_offset")
    START_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    RESUME_OFFSET_FIELD_NUMBER: _ClassVar[int]
    start: bool
    lost: int
    resume_offset: int
    def __init__(self, start: bool = ..., lost: _Optional[int] = ..., resume_offset: _Optional[int] = ...) -> None: ...

class LinkMessage(_message.Message):
    __slots__ = ("header", "chunk")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    header: LinkHeader
    chunk: _common_pb2.Chunk
    def __init__(self, header: _Optional[_Union[LinkHeader, _Mapping]] = ..., chunk: _Optional[_Union[_common_pb2.Chunk, _Mapping]] = ...) -> None: ...

class LinkHeader(_message.Message):
    __slots__ = ("job_sha256", "peer")
    JOB_SHA256_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    job_sha256: str
    peer: int
    def __init__(self, job_sha256: _Optional[str] = ..., peer: _Optional[int] = ...) -> None: ...
