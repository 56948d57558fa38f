"""Measure an operator's calls while all sites reconnect at once, or one site floods the server.

The server is a real process with default settings, and rounds run throughout. The sites and the flooder stand for other
machines, so they get a lower CPU priority than the server and the operator. A failed round ends the benchmark.

    python benchmarks/storms.py --sites 1000
    python benchmarks/storms.py --sites 100 --only reconnection calls

The operator calls ShowRun on an open connection, 21 ms after each reply. All scenarios but "idle" have rounds:

- reconnection: the server is killed in an open round, and its successor is suspended until all sites are in its queue;
- messages: one site sends heartbeats without a pause;
- calls: one site keeps 500 unary calls going;
- downloads: one site keeps 50 downloads of a 4 MB model going;
- uploads: one site uploads in chunks of one byte;
- reconnects: one site keeps opening new connections and sessions, 20 at a time.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

from support.load.federation import open_federation
from support.load.storms import SCENARIOS, Storms
from support.report import make_parser, print_json, print_table, table
from support.timing import machine


def format_rows(rows: list[dict[str, Any]]) -> str:
    """Format the scenarios' rows as a table."""
    header = ["Scenario", "Median (ms)", "p99 (ms)", "Longest (ms)", "Round (s)"]
    cells = [
        [
            row["name"],
            f"{row['median_seconds'] * 1e3:.1f}",
            f"{row['seconds'] * 1e3:.1f}",
            f"{row['max_seconds'] * 1e3:.0f}",
            f"{row['round_seconds']:.1f}" if "rounds" in row else "",
        ]
        for row in rows
    ]
    return table(header, cells)


def main() -> None:
    """Run the benchmark."""
    parser = make_parser(__doc__)
    parser.add_argument("--sites", type=int, default=1000, help="enrolled sites, of which one is the flooder")
    parser.add_argument("--seconds", type=float, default=10.0, help="shortest duration of each scenario")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=SCENARIOS, help="the scenarios to run")
    parser.add_argument("--cache", type=Path, help="a folder that keeps enrolled homes for later runs")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # stops the server and removes the homes
    with open_federation(options.sites, cache=options.cache) as federation:
        storms = Storms(federation, options.seconds)
        rows = [storms.measure_idle()]
        rows += [storms.measure(scenario, rows[0]["seconds"]) for scenario in options.only]
    print_table(options, format_rows(rows))
    if options.json:
        print_json("storms", {"sites": options.sites, "seconds": options.seconds}, machine(), rows)


if __name__ == "__main__":
    main()
