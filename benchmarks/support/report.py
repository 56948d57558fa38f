"""Command line, JSON output and Markdown tables shared by the benchmarks."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any


def make_parser(description: str | None, *, page: bool = False) -> argparse.ArgumentParser:
    """Create an argument parser with the ``--json`` flag, and with ``--page`` if the benchmark has a results page."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print only the JSON result")
    if page:
        parser.add_argument("--page", type=Path, help="rewrite this results page's tables, and the charts beside it")
    return parser


def make_row(
    name: str, seconds: float | None = None, limit_seconds: float | None = None, **values: Any
) -> dict[str, Any]:
    """Create a result row. In its keys, "limit" is the baseline and "peer" another implementation."""
    ratio = seconds / limit_seconds if seconds is not None and limit_seconds else None
    row = {"name": name, "seconds": seconds, "limit_seconds": limit_seconds, "ratio_to_limit": ratio}
    return row | dict.fromkeys(("peer", "ratio_to_peer", "peak_mb")) | values


def print_json(
    name: str, params: dict[str, Any], machine: dict[str, Any], rows: list[dict[str, Any]], indent: int | None = None
) -> None:
    """Print a benchmark's result as one JSON object."""
    result = {"benchmark": name, "params": params, "machine": machine, "rows": rows}
    print(json.dumps(result, indent=indent, default=os.fspath))


def table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table with all columns but the first right-aligned."""
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def print_table(options: argparse.Namespace, text: str) -> None:
    """Print a table unless ``--json`` is set."""
    if not options.json:
        print(text, end="\n\n", flush=True)


def publish(options: argparse.Namespace, name: str, text: str) -> None:
    """Print a table unless ``--json`` is set, and write it into the page that ``--page`` names."""
    print_table(options, text)
    if options.page:
        update_page(options.page, name, text)


def update_page(page: Path, name: str, text: str) -> None:
    """Replace the text between the markers ``<!-- name -->`` and ``<!-- /name -->`` in a results page."""
    before, begin, rest = page.read_text().partition(f"<!-- {name} -->\n")
    _, end, after = rest.partition(f"<!-- /{name} -->")
    if not (begin and end):
        raise SystemExit(f"{page} has no place for a table: it needs the lines <!-- {name} --> and <!-- /{name} -->")
    page.write_text(f"{before}{begin}{text}\n{end}{after}")
