"""Copy the fields that a dataclass and a protobuf message have in common."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from google.protobuf.message import Message

M = TypeVar("M", bound="Message")
T = TypeVar("T")


def to_pb(kind: type[M], source: Any, /, **converted: Any) -> M:
    """Build a message from the ``converted`` values and the other fields of the same name in a dataclass."""
    return kind(**{name: getattr(source, name) for name in _list_shared(type(source), kind)} | converted)


def from_pb(kind: type[T], message: Message, /, **converted: Any) -> T:
    """Build a dataclass from the ``converted`` values and the other fields of the same name in a message.

    Nothing is validated, so messages between a site and the server must be decoded field by field instead.
    """
    return kind(**{name: getattr(message, name) for name in _list_shared(kind, type(message))} | converted)


def _list_shared(record: Any, message: Any) -> list[str]:
    return [field.name for field in fields(record) if field.name in message.DESCRIPTOR.fields_by_name]
