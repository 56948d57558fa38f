"""Limits on incoming message fields. Each validator returns its input or raises ``ProtocolError``."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping

from ..errors import ProtocolError

MAX_ROUND = 1_000_000
MAX_METRICS = 64
MAX_TASKS = 256
MAX_REASON_LENGTH = 500
MAX_EXAMPLES = 1 << 53
MAX_MASKED_BYTES = 256
MAX_WORDS_BYTES = 1 << 20
MAX_QUERY_BYTES = 256 << 10
MAX_PEER_RECORD_BYTES = 512
MAX_LABEL_BYTES = 2048
MAX_GOSSIP_BYTES = 1 << 20
MAX_SEAL_BYTES = 2 << 10
MAX_STALENESS = 1001

_DIGEST = re.compile(r"[0-9a-f]{64}")
_IDENTIFIER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


def require_digest(text: str, what: str) -> str:
    """Validate a lower-case hexadecimal SHA-256 digest."""
    if not _DIGEST.fullmatch(text):
        raise ProtocolError(f"{what} is {text[:80]!r}, expected 64 lower-case hexadecimal digits")
    return text


def require_identifier(text: str, what: str) -> str:
    """Validate a short name that is safe to use as a file name."""
    if not _IDENTIFIER.fullmatch(text):
        raise ProtocolError(f"{what} is {text[:80]!r}, expected letters, digits, dots, dashes and underscores")
    return text


def require_size(data: bytes, limit: int, what: str) -> bytes:
    """Validate that ``data`` has at most ``limit`` bytes."""
    if len(data) > limit:
        raise ProtocolError(f"{what} has {len(data)} bytes, expected at most {limit}")
    return data


def printable(text: str) -> str:
    """Truncate untrusted text and replace its control characters with spaces."""
    return "".join(c if c.isprintable() else " " for c in text[:MAX_REASON_LENGTH])


def require_metrics(values: Mapping[str, float]) -> dict[str, float]:
    """Validate the number, names and finiteness of metrics."""
    if len(values) > MAX_METRICS:
        raise ProtocolError(f"{len(values)} metrics were sent, at most {MAX_METRICS} are allowed")
    found: dict[str, float] = {}
    for name, value in sorted(values.items()):
        if not math.isfinite(value):
            raise ProtocolError(f"metric {name[:80]!r} is {value}, expected a finite number")
        found[require_identifier(name, "a metric's name")] = value
    return found


def require_round(number: int) -> int:
    """Validate a round number."""
    if not 1 <= number <= MAX_ROUND:
        raise ProtocolError(f"the message's round is {number}, expected 1 to {MAX_ROUND}")
    return number


def require_examples(number: int) -> int:
    """Validate a number of examples."""
    if number > MAX_EXAMPLES:
        raise ProtocolError(f"num_examples is {number}, expected at most {MAX_EXAMPLES}")
    return number
