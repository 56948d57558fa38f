"""Benchmark ``foedus --help`` against a bare interpreter and one that only imports click.

python benchmarks/startup.py --json
"""

from __future__ import annotations

import os
import platform
import statistics
import subprocess
import sys
import time

from support.report import make_parser, make_row, print_json

COMMANDS = {
    "foedus --help": ["-m", "foedus", "--help"],
    "foedus run --help": ["-m", "foedus", "run", "--help"],
    "import click": ["-c", "import click"],
    "python": ["-c", "pass"],
}


def time_command(arguments: list[str]) -> float:
    """Return the wall time of one Python process."""
    started = time.perf_counter()
    subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - started


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--runs", type=int, default=9, help="runs per command")
    options = parser.parse_args()
    timings: dict[str, list[float]] = {name: [] for name in COMMANDS}
    for _ in range(options.runs):
        for name, arguments in COMMANDS.items():
            timings[name].append(time_command(arguments))
    medians = {name: statistics.median(values) for name, values in timings.items()}
    baseline = medians["import click"]
    rows = [
        make_row(name, round(median, 4), round(baseline, 4), ratio_to_limit=round(baseline / median, 3))
        for name, median in medians.items()
    ]
    if not options.json:
        for row in rows:
            print(f"{row['name']}: {row['seconds'] * 1000:.0f} ms")
        return
    machine = {"cpus": os.cpu_count(), "platform": platform.platform(), "python": platform.python_version()}
    print_json("startup", {"runs": options.runs}, machine, rows)


if __name__ == "__main__":
    main()
