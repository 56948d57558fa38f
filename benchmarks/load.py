"""Measure the server's CPU time per site and round, and its memory, with many connected sites.

The server is a real process with default settings. The sites are real too, with their own keys and mutual TLS
connections, but a hundred share a process and their task costs nothing. A first run connects the sites, and the second
is measured. CPU time covers all threads, heartbeats and five status calls a second.

    python benchmarks/load.py --sites 10 100 1000
    python benchmarks/load.py --sites 1000 --database URL --storage URL
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

from support.load.cost import measure_cost
from support.load.federation import open_federation
from support.report import make_parser, print_json, publish, table
from support.timing import machine

SITE_ROUNDS = 2000  # the default number of rounds is chosen to give about this many updates


def measure(options: argparse.Namespace, cache: Path) -> list[dict[str, Any]]:
    """Return a row for each cohort size."""
    backend = {key: url for key in ("database", "storage") if (url := getattr(options, key))}
    rows = []
    for num_sites in options.sites:
        rounds = options.rounds or max(2, min(50, SITE_ROUNDS // num_sites))
        with open_federation(num_sites, cache=cache, values=options.values, backend=backend) as federation:
            rows.append(measure_cost(federation, rounds, options.protection))
    return rows


def format_rows(rows: list[dict[str, Any]]) -> str:
    """Format the rows of ``measure`` as a table."""
    header = ["Cohort", "CPU per site and round (ms)", "Round (s)", "Peak memory (MB)", "Open files"]
    header += ["Database per site and round (bytes)", "A site's CPU per round (ms)"]
    cells = [
        [
            row["name"],
            f"{row['seconds'] * 1e3:.2f}",
            f"{row['round_seconds']:.2f}",
            f"{row['peak_mb']:.0f}",
            str(row["open_files"]),
            f"{row['database_bytes']:.0f}",
            f"{row['site_seconds'] * 1e3:.1f}",
        ]
        for row in rows
    ]
    return table(header, cells)


def main() -> None:
    """Run the benchmark."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--sites", type=int, nargs="+", default=[10, 100, 1000], help="numbers of connected sites")
    parser.add_argument("--rounds", type=int, help="measured rounds; by default 2 to 50, depending on the sites")
    parser.add_argument("--values", type=int, default=1000, help="float32 values in the model")
    parser.add_argument("--protection", default="none", help="the plan's secure aggregation mode")
    parser.add_argument("--database", metavar="URL", help="an empty PostgreSQL database")
    parser.add_argument("--storage", metavar="URL", help="an empty S3 bucket or prefix")
    parser.add_argument("--cache", type=Path, help="a folder that keeps enrolled homes for later runs")
    options = parser.parse_args()
    if (options.database or options.storage) and len(options.sites) > 1:
        parser.error("a database or bucket serves one federation: give one number to --sites")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # stops the server and removes the homes
    with tempfile.TemporaryDirectory(prefix="foedus-load-") as scratch:
        rows = measure(options, options.cache or Path(scratch))
    publish(options, "load-services" if options.database or options.storage else "load", format_rows(rows))
    if options.json:
        params = {key: getattr(options, key) for key in ("sites", "rounds", "values", "protection")}
        params |= {"postgresql": bool(options.database), "s3": bool(options.storage)}
        print_json("load", params, machine(), rows)


if __name__ == "__main__":
    main()
