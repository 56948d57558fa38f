from foedus.protos.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StripeAdmitted(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DownloadRequest(_message.Message):
    __slots__ = ("sha256", "offset", "run")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    sha256: str
    offset: int
    run: str
    def __init__(self, sha256: _Optional[str] = ..., offset: _Optional[int] = ..., run: _Optional[str] = ...) -> None: ...

class ResultRequest(_message.Message):
    __slots__ = ("run", "best", "last")
    RUN_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    run: str
    best: bool
    last: bool
    def __init__(self, run: _Optional[str] = ..., best: bool = ..., last: bool = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("run", "name", "sha256", "num_bytes", "best")
    RUN_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    NUM_BYTES_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    run: str
    name: str
    sha256: str
    num_bytes: int
    best: bool
    def __init__(self, run: _Optional[str] = ..., name: _Optional[str] = ..., sha256: _Optional[str] = ..., num_bytes: _Optional[int] = ..., best: bool = ...) -> None: ...

class UploadMessage(_message.Message):
    __slots__ = ("header", "chunk", "split_link")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    SPLIT_LINK_FIELD_NUMBER: _ClassVar[int]
    header: UploadHeader
    chunk: _common_pb2.Chunk
    split_link: str
    def __init__(self, header: _Optional[_Union[UploadHeader, _Mapping]] = ..., chunk: _Optional[_Union[_common_pb2.Chunk, _Mapping]] = ..., split_link: _Optional[str] = ...) -> None: ...

class UploadHeader(_message.Message):
    __slots__ = ("run", "round", "model_sha256", "layout_sha256", "num_bytes", "sha256", "num_examples", "num_steps", "metrics", "masked", "allows_repeats")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    RUN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    MODEL_SHA256_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_SHA256_FIELD_NUMBER: _ClassVar[int]
    NUM_BYTES_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    NUM_STEPS_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    MASKED_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_REPEATS_FIELD_NUMBER: _ClassVar[int]
    run: str
    round: int
    model_sha256: str
    layout_sha256: str
    num_bytes: int
    sha256: str
    num_examples: int
    num_steps: int
    metrics: _containers.ScalarMap[str, float]
    masked: bytes
    allows_repeats: bool
    def __init__(self, run: _Optional[str] = ..., round: _Optional[int] = ..., model_sha256: _Optional[str] = ..., layout_sha256: _Optional[str] = ..., num_bytes: _Optional[int] = ..., sha256: _Optional[str] = ..., num_examples: _Optional[int] = ..., num_steps: _Optional[int] = ..., metrics: _Optional[_Mapping[str, float]] = ..., masked: _Optional[bytes] = ..., allows_repeats: bool = ...) -> None: ...

class UploadReply(_message.Message):
    __slots__ = ("resume_offset", "receipt")
    RESUME_OFFSET_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    resume_offset: int
    receipt: Receipt
    def __init__(self, resume_offset: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("accepted", "code", "reason")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    code: str
    reason: str
    def __init__(self, accepted: bool = ..., code: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...
