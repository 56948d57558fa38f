from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PHASE_UNSPECIFIED: _ClassVar[Phase]
    PHASE_TRAIN: _ClassVar[Phase]
    PHASE_EVALUATE: _ClassVar[Phase]
    PHASE_QUERY: _ClassVar[Phase]
    PHASE_MIX: _ClassVar[Phase]
    PHASE_UNITE: _ClassVar[Phase]
    PHASE_PREPARE: _ClassVar[Phase]
PHASE_UNSPECIFIED: Phase
PHASE_TRAIN: Phase
PHASE_EVALUATE: Phase
PHASE_QUERY: Phase
PHASE_MIX: Phase
PHASE_UNITE: Phase
PHASE_PREPARE: Phase

class Work(_message.Message):
    __slots__ = ("run", "round", "phase")
    RUN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    run: str
    round: int
    phase: Phase
    def __init__(self, run: _Optional[str] = ..., round: _Optional[int] = ..., phase: _Optional[_Union[Phase, str]] = ...) -> None: ...

class Chunk(_message.Message):
    __slots__ = ("offset", "data")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    offset: int
    data: bytes
    def __init__(self, offset: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class PrivacyReport(_message.Message):
    __slots__ = ("run", "round", "training_epsilon", "held_out_epsilon", "delta", "disjoint", "unit", "colluders", "unmasked_epsilon")
    RUN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    TRAINING_EPSILON_FIELD_NUMBER: _ClassVar[int]
    HELD_OUT_EPSILON_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    DISJOINT_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    COLLUDERS_FIELD_NUMBER: _ClassVar[int]
    UNMASKED_EPSILON_FIELD_NUMBER: _ClassVar[int]
    run: str
    round: int
    training_epsilon: float
    held_out_epsilon: float
    delta: float
    disjoint: bool
    unit: str
    colluders: int
    unmasked_epsilon: float
    def __init__(self, run: _Optional[str] = ..., round: _Optional[int] = ..., training_epsilon: _Optional[float] = ..., held_out_epsilon: _Optional[float] = ..., delta: _Optional[float] = ..., disjoint: bool = ..., unit: _Optional[str] = ..., colluders: _Optional[int] = ..., unmasked_epsilon: _Optional[float] = ...) -> None: ...

class Objection(_message.Message):
    __slots__ = ("rule", "reason", "key", "fix", "remedy", "sites_needed", "scope", "code")
    RULE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FIX_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    SITES_NEEDED_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    rule: str
    reason: str
    key: str
    fix: str
    remedy: str
    sites_needed: int
    scope: str
    code: str
    def __init__(self, rule: _Optional[str] = ..., reason: _Optional[str] = ..., key: _Optional[str] = ..., fix: _Optional[str] = ..., remedy: _Optional[str] = ..., sites_needed: _Optional[int] = ..., scope: _Optional[str] = ..., code: _Optional[str] = ...) -> None: ...
