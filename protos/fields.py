"""Conversion between the dataclasses of ``messages`` and the protobuf messages of the same name.

A field's type decides how it is converted, and its ``Check`` and ``Codec`` annotations bound what is received. A class
whose fields depend on each other also has a method ``sanitise``, which checks them and returns the value to use.

These are not pydantic's constraints, which would also apply to the messages that a site passes to its own trainer.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from functools import cache
from types import UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin, get_type_hints

from ..errors import ProtocolError

T = TypeVar("T")
Read = Callable[[Any, str], Any]  # takes a received value, and the field's name for an error message


@dataclass(frozen=True, slots=True)
class Check:
    """A bound on a received value, which is then converted according to its type."""

    read: Read


@dataclass(frozen=True, slots=True)
class Codec:
    """The whole conversion of a field. ``name`` is that of its protobuf field, if it differs."""

    read: Read
    write: Callable[[Any], Any] = lambda value: value
    name: str = ""


Conversion = tuple[str, str, Codec, bool]  # a field's two names, its codec, and whether it may be unset


def to_pb(message: Any) -> Any:
    """Encode a message."""
    kind, conversions = _describe(type(message))
    values = ((name, codec, getattr(message, key)) for key, name, codec, _ in conversions)
    return kind(**{name: codec.write(value) for name, codec, value in values if value is not None})


def from_pb(kind: type[T], message: Any) -> T:
    """Decode a message. Raise ``ProtocolError`` if a field is out of bounds, and no other exception for any input."""
    values = {
        key: None if is_optional and not message.HasField(name) else codec.read(getattr(message, name), key)
        for key, name, codec, is_optional in _describe(kind)[1]
    }
    decoded = kind(**values)
    return decoded.sanitise() if hasattr(decoded, "sanitise") else decoded


def _list_fields(kind: type[Any]) -> tuple[type[Any], list[Conversion]]:
    """Return the protobuf class, and the conversion of each field."""
    from .v1 import common_pb2, session_pb2, transfer_pb2  # the trainer imports this module, and needs no protobuf

    wire_kind = (vars(common_pb2) | vars(transfer_pb2) | vars(session_pb2))[kind.__name__]
    hints, conversions = get_type_hints(kind, include_extras=True), []
    for field in fields(kind):
        hint = hints[field.name]
        is_optional = get_origin(hint) in (Union, UnionType)
        descriptor = wire_kind.DESCRIPTOR.fields_by_name.get(field.name)
        codec = _find_codec(get_args(hint)[0] if is_optional else hint, descriptor and descriptor.enum_type)
        conversions.append((field.name, codec.name or field.name, codec, is_optional))
    return wire_kind, conversions


_describe: Callable[[type[Any]], tuple[type[Any], list[Conversion]]] = cache(_list_fields)  # type: ignore[assignment]


def _find_codec(hint: Any, numbers: Any = None) -> Codec:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        inner, rule = arguments
        if isinstance(rule, Codec):
            return rule
        codec = _find_codec(inner)
        return Codec(lambda value, what: codec.read(rule.read(value, what), what), codec.write)
    if origin in (tuple, frozenset):
        item, order = _find_codec(arguments[0]), sorted if origin is frozenset else list
        return Codec(
            lambda values, what: origin([item.read(one, what) for one in values]),
            lambda values: order(map(item.write, values)),
        )
    if origin is Mapping:
        return Codec(lambda values, _: dict(values), dict)
    if isinstance(hint, type) and is_dataclass(hint):
        return Codec(lambda message, _: from_pb(hint, message), to_pb)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return _build_enum_codec(hint, numbers)
    return Codec(lambda value, _: value)


def _build_enum_codec(kind: type[Enum], numbers: Any) -> Codec:
    """Convert members to the numbers of a protobuf enum, such as ``PHASE_TRAIN``, or without one to their values."""
    prefix = kind.__name__.upper()
    sent = {one: numbers.values_by_name[f"{prefix}_{one.name}"].number if numbers else one.value for one in kind}
    members = {value: one for one, value in sent.items()}

    def read(value: object, what: str) -> Enum:
        if value not in members:
            raise ProtocolError(f"{what} {value!r:.80} is unknown, expected {', '.join(map(str, kind))}")
        return members[value]

    return Codec(read, sent.__getitem__)
