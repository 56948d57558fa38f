"""Conversion of the code that a site runs for a task to and from protobuf."""

from __future__ import annotations

import re

from .bounds import require_digest
from .messages import TaskCode
from .v1 import session_pb2

# Only these libraries are reported, because a list of everything installed would help an attacker.
LIBRARIES = (
    "foedus",
    "numpy",
    "scikit-learn",
    "torch",
    "torchvision",
    "transformers",
    "peft",
    "bitsandbytes",
    "lightning",
    "flwr",
)
_VERSION = re.compile(r"[0-9][0-9A-Za-z.+!_-]{0,39}")


def code_to_pb(code: TaskCode | None) -> session_pb2.TaskCode | None:
    """Encode a site's code, if it is known."""
    if code is None:
        return None
    return session_pb2.TaskCode(sha256=code.sha256, libraries=dict(code.libraries))


def code_from_pb(message: session_pb2.TaskCode) -> TaskCode:
    """Decode a site's code, without unknown libraries and malformed versions. Raise ProtocolError for a bad digest."""
    known = ((name, message.libraries.get(name, "")) for name in sorted(LIBRARIES))
    libraries = tuple((name, version) for name, version in known if _VERSION.fullmatch(version))
    return TaskCode(require_digest(message.sha256, "the digest of the task's code"), libraries)
