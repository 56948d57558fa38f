"""Measure the server's CPU time per site and round, and its memory, with many connected sites.

The server is a real process with default settings. The sites are real too, with their own keys and mutual TLS
connections, but a hundred share a process and their task costs nothing. Release 0.1.0 is exported from the git
history and measured in the same run, with sites of its own version.

    python benchmarks/load.py --sites 10 100 1000
    python benchmarks/load.py --sites 1000 --without-release --database URL --storage URL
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
from support.load.versions import CURRENT, export_release
from support.report import make_parser, print_json, table, update_page
from support.timing import machine

SITE_ROUNDS = 2000  # the default number of rounds is chosen to give about this many updates


def measure(options: argparse.Namespace, cache: Path) -> list[dict[str, Any]]:
    """Return the rows of every cohort size. The baseline ("limit") of the current server is release 0.1.0."""
    release = None if options.without_release else export_release(cache / "release")
    backend = {key: url for key in ("database", "storage") if (url := getattr(options, key))}
    rows = []
    for num_sites in options.sites:
        rounds, baseline = options.rounds or max(2, min(50, SITE_ROUNDS // num_sites)), None
        for version in filter(None, (release, CURRENT)):
            with open_federation(
                num_sites,
                cache=cache,
                values=options.values,
                server_version=version,
                site_version=release if release and options.release_sites else version,
                backend=backend if version is CURRENT else {},
            ) as federation:
                row = measure_cost(federation, rounds, options.protection)
            if baseline:
                row |= {"limit_seconds": baseline, "ratio_to_limit": row["seconds"] / baseline}
            baseline = row["seconds"]
            rows.append(row)
    return rows


def format_rows(rows: list[dict[str, Any]]) -> str:
    """Format the rows of ``measure`` as a table."""
    header = ["Server", "CPU per site and round (ms)", "Ratio to 0.1.0", "Round (s)", "Peak memory (MB)", "Open files"]
    header += ["Database per site and round (bytes)"]
    cells = [
        [
            row["name"],
            f"{row['seconds'] * 1e3:.2f}",
            f"{row['ratio_to_limit']:.2f}" if row["ratio_to_limit"] else "",
            f"{row['round_seconds']:.2f}",
            f"{row['peak_mb']:.0f}",
            str(row["open_files"]),
            f"{row['database_bytes']:.0f}",
        ]
        for row in rows
    ]
    return table(header, cells)


def main() -> None:
    """Run the benchmark."""
    parser = make_parser(__doc__)
    parser.add_argument("--sites", type=int, nargs="+", default=[10, 100, 1000], help="numbers of connected sites")
    parser.add_argument("--rounds", type=int, help="measured rounds; by default 2 to 50, depending on the sites")
    parser.add_argument("--values", type=int, default=1000, help="float32 values in the model")
    parser.add_argument("--protection", default="none", help="the plan's secure aggregation mode")
    parser.add_argument("--database", metavar="URL", help="an empty PostgreSQL database for the current server")
    parser.add_argument("--storage", metavar="URL", help="an empty S3 bucket or prefix for the current server")
    parser.add_argument("--without-release", action="store_true", help="do not measure release 0.1.0")
    parser.add_argument("--release-sites", action="store_true", help="connect 0.1.0 sites to the current server too")
    parser.add_argument("--cache", type=Path, help="a folder that keeps enrolled homes for later runs")
    parser.add_argument("--page", type=Path, help="a results page in which to replace the table")
    options = parser.parse_args()
    if (options.database or options.storage) and len(options.sites) > 1:
        parser.error("a database or bucket serves one federation: give one number to --sites")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # stops the server and removes the homes
    with tempfile.TemporaryDirectory(prefix="foedus-load-") as scratch:
        rows = measure(options, options.cache or Path(scratch))
    if options.page:
        update_page(options.page, "load-services" if options.database or options.storage else "load", format_rows(rows))
    if options.json:
        params = {key: getattr(options, key) for key in ("sites", "rounds", "values", "protection", "release_sites")}
        params |= {"postgresql": bool(options.database), "s3": bool(options.storage)}
        print_json("load", params, machine(), rows)
    else:
        print(format_rows(rows))


if __name__ == "__main__":
    main()
