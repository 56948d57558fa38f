"""Benchmark the takeover by a standby in mid-round, with default settings, PostgreSQL and SeaweedFS on loopback.

python benchmarks/failover.py --repeats 3

It needs the services of the tests: run ``make services`` first.
"""

from __future__ import annotations

import os
import platform
import signal
import statistics
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path
from typing import Any

from support.report import make_parser, make_row, print_json, print_table, table

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from server_pair import run_pair
from services import Postgres, SeaweedFS

SIGNALS = {"stop": signal.SIGTERM, "kill": signal.SIGKILL, "freeze": signal.SIGSTOP}
FAULTS = (*SIGNALS, "database")


def wait_for_events(pair: Any, names: list[str], event: str, since: float, count: int) -> float:
    """Return the seconds from ``since`` until the processes have logged an event ``count`` times."""

    def find() -> list[float]:
        entries = (entry for name in names for entry in pair.read_log(name) if entry.get("event") == event)
        times = sorted(datetime.fromisoformat(entry["time"]).timestamp() for entry in entries)
        return [seconds - since for seconds in times if seconds > since][count - 1 :]

    return float(pair.until(find, event)[0])


def measure(pair: Any, postgres: Any, fault: str) -> tuple[float, float]:
    """Return the seconds from a fault until a server is ready, and until all sites are connected to it."""
    active, _ = pair.find_roles()
    with pair.in_mid_round(rounds=2) as run:
        began = time.time()
        if fault == "database":
            postgres.restart()
        else:
            pair.fed.processes[active].send_signal(SIGNALS[fault])
        ready = wait_for_events(pair, list(pair.web_ports), "server_started", began, 1)
        connected = wait_for_events(pair, ["sites"], "session_opened", began, pair.num_sites)
    pair.finish(run)
    if fault != "database":
        pair.destroy(active)  # so that every takeover starts with an empty cache
        pair.start(active)
    return ready, connected


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--sites", type=int, default=4, help="number of sites")
    parser.add_argument("--megabytes", type=float, default=25, help="size of the model")
    parser.add_argument("--repeats", type=int, default=3, help="takeovers per fault")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS, help="faults of the active server")
    options, rows = parser.parse_args(), []
    with tempfile.TemporaryDirectory() as folder, Postgres() as postgres, SeaweedFS() as seaweedfs:
        urls = postgres.create_database(), seaweedfs.create_prefix()
        with run_pair(Path(folder), *urls, options.sites, int(options.megabytes * 250_000)) as pair:
            for fault in options.faults:
                ready, connected = zip(*(measure(pair, postgres, fault) for _ in range(options.repeats)), strict=True)
                row = make_row(fault, statistics.median(ready))
                rows.append(row | {"longest_seconds": max(ready), "connected_seconds": statistics.median(connected)})
    cells = [[row["name"], f"{row['seconds']:.1f} s", f"{row['connected_seconds']:.1f} s"] for row in rows]
    print_table(options, table(["Fault", "A server is ready", "All sites are connected"], cells))
    if options.json:
        machine = {"cpus": os.cpu_count(), "platform": platform.platform(), "python": platform.python_version()}
        print_json("failover", vars(options), machine, rows)


if __name__ == "__main__":
    main()
