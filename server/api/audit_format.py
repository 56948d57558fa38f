"""Text of an audit entry's details, for the command line and the dashboard."""

from __future__ import annotations

import json
from collections.abc import Mapping

from ...core.output import format_time

TIMES = ("expires", "since", "backup")  # fields that hold Unix seconds


def format_fields(fields: Mapping[str, object]) -> list[tuple[str, str]]:
    """Return the name and text of each field that is not empty, with times as dates."""
    return [
        (name, format_time(value) if name in TIMES and isinstance(value, int | float) else _format_value(value))
        for name, value in fields.items()
        if value not in ("", [], {})
    ]


def _format_value(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(_format_value, value))
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
