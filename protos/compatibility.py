"""Backward compatibility check of the protobuf schemas against the last release.

``baseline.binpb`` holds the released descriptors. Additions are allowed. Removing, renaming, renumbering or retyping
would break sites of earlier releases, and renaming would also break JSON output.

``python -m foedus.protos.compatibility`` lists breaking changes and exits with 1 if there are any. ``--update``
replaces the baseline; use it only at a release.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorSet,
    ServiceDescriptorProto,
)

from ..core import files
from .v1 import (
    committee_pb2,
    common_pb2,
    enrolment_pb2,
    operations_pb2,
    peers_pb2,
    session_pb2,
    split_pb2,
    transfer_pb2,
)

BASELINE = Path(__file__).with_name("baseline.binpb")
SCHEMAS = (committee_pb2, common_pb2, enrolment_pb2, operations_pb2, peers_pb2, session_pb2, split_pb2, transfer_pb2)


def current() -> FileDescriptorSet:
    """Return the descriptors of the current schemas."""
    descriptors = FileDescriptorSet()
    for schema in SCHEMAS:
        schema.DESCRIPTOR.CopyToProto(descriptors.file.add())
    return descriptors


def baseline(path: Path = BASELINE) -> FileDescriptorSet:
    """Load the descriptors of the last release."""
    return FileDescriptorSet.FromString(path.read_bytes())


def breaking_changes(old: FileDescriptorSet, new: FileDescriptorSet) -> list[str]:
    """Describe each incompatible change from ``old`` to ``new``."""
    return [
        *_compare_messages(_all_messages(old), _all_messages(new)),
        *_compare_enums(_all_enums(old), _all_enums(new)),
        *_compare_services(_all_services(old), _all_services(new)),
    ]


def _compare_messages(old: dict[str, DescriptorProto], new: dict[str, DescriptorProto]) -> Iterator[str]:
    for name, released in old.items():
        if name not in new:
            yield f"message {name} was removed"
            continue
        fields = {field.number: field for field in new[name].field}
        for field in released.field:
            if field.number not in fields:
                yield f"{name}.{field.name} (number {field.number}) was removed or renumbered"
                continue
            seen = fields[field.number]
            for aspect, before, after in zip(
                ("name", "type", "label", "oneof"),
                _describe_field(field, released),
                _describe_field(seen, new[name]),
                strict=True,
            ):
                if before != after:
                    yield f"{name}.{field.name}: its {aspect} was {before or 'none'} and is now {after or 'none'}"


def _describe_field(field: FieldDescriptorProto, message: DescriptorProto) -> tuple[str, str, str, str]:
    oneof = message.oneof_decl[field.oneof_index].name if field.HasField("oneof_index") else ""
    kind = field.type_name or FieldDescriptorProto.Type.Name(field.type)
    return field.name, kind, FieldDescriptorProto.Label.Name(field.label), oneof


def _compare_enums(old: dict[str, EnumDescriptorProto], new: dict[str, EnumDescriptorProto]) -> Iterator[str]:
    for name, released in old.items():
        if name not in new:
            yield f"enum {name} was removed"
            continue
        values = {value.number: value.name for value in new[name].value}
        for value in released.value:
            now = values.get(value.number)
            if now is None:
                yield f"{name}.{value.name} (number {value.number}) was removed or renumbered"
            elif now != value.name:
                yield f"{name}.{value.name}: its name is now {now}"


def _compare_services(old: dict[str, ServiceDescriptorProto], new: dict[str, ServiceDescriptorProto]) -> Iterator[str]:
    for name, released in old.items():
        if name not in new:
            yield f"service {name} was removed"
            continue
        methods = {method.name: method for method in new[name].method}
        for method in released.method:
            now = methods.get(method.name)
            if now is None:
                yield f"rpc {name}.{method.name} was removed"
                continue
            if method.input_type != now.input_type:
                yield f"rpc {name}.{method.name}: its request was {method.input_type} and is now {now.input_type}"
            if method.output_type != now.output_type:
                yield f"rpc {name}.{method.name}: its reply was {method.output_type} and is now {now.output_type}"
            if (method.client_streaming, method.server_streaming) != (now.client_streaming, now.server_streaming):
                yield f"rpc {name}.{method.name}: its streaming mode changed"


def _all_messages(descriptors: FileDescriptorSet) -> dict[str, DescriptorProto]:
    return {name: message for file in descriptors.file for name, message in _nested(file.package, file.message_type)}


def _nested(scope: str, messages: Iterable[DescriptorProto]) -> Iterator[tuple[str, DescriptorProto]]:
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name, message
        yield from _nested(name, message.nested_type)


def _all_enums(descriptors: FileDescriptorSet) -> dict[str, EnumDescriptorProto]:
    found = {f"{file.package}.{enum.name}": enum for file in descriptors.file for enum in file.enum_type}
    for scope, message in _all_messages(descriptors).items():
        found |= {f"{scope}.{enum.name}": enum for enum in message.enum_type}
    return found


def _all_services(descriptors: FileDescriptorSet) -> dict[str, ServiceDescriptorProto]:
    return {f"{file.package}.{service.name}": service for file in descriptors.file for service in file.service}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="Check the protobuf schemas against the last release.")
    parser.add_argument("--update", action="store_true", help="replace the baseline (only at a release)")
    if parser.parse_args(arguments).update:
        files.write(BASELINE, current().SerializeToString(deterministic=True))
        return 0
    broken = breaking_changes(baseline(), current())
    for change in broken:
        print(change, file=sys.stderr)
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
