"""Command output, as text or as a JSON envelope."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Any

import click

JSON_SCHEMA = 1  # version of the envelope
_JOINERS = "\u200c\u200d"  # part of ordinary spelling in Persian and Indic scripts


def json_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--json`` to a command, as the argument ``as_json``."""
    return click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")(command)


def escape(text: str) -> str:
    """Make text safe for one line of a terminal: show line breaks, control codes and bidi overrides as escapes."""
    if text.isprintable():
        return text
    return "".join(
        c if c.isprintable() or c in _JOINERS or unicodedata.category(c) == "Zs" else ascii(c)[1:-1] for c in text
    )


def echo(text: str, *, err: bool = False) -> None:
    """Print lines with control codes escaped. Pass user text through ``escape`` first, so that it adds no line."""
    click.echo("\n".join(map(escape, text.split("\n"))), err=err)


def emit(data: object, text: str, *, as_json: bool) -> None:
    """Print ``data`` in the JSON envelope if ``as_json`` is set, otherwise ``text``."""
    echo(json.dumps({"schema": JSON_SCHEMA, "status": "ok", "data": data}) if as_json else text)


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format rows as a plain-text table with left-aligned columns."""
    cells = [[escape(str(cell)) for cell in row] for row in (headings, *rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headings))]
    return "\n".join("  ".join(c.ljust(w) for c, w in zip(row, widths, strict=True)).rstrip() for row in cells)


def format_time(unix_seconds: float) -> str:
    """Format a Unix time in UTC, or return "never" for 0."""
    if not unix_seconds:
        return "never"
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def format_metrics(metrics: dict[str, float]) -> str:
    """Format metrics as name=value pairs on one line."""
    return " ".join(f"{escape(name)}={value:.4g}" for name, value in sorted(metrics.items()))
