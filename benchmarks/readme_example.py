"""Time the README's example against a script that only imports PyTorch.

    python benchmarks/readme_example.py --page docs/results/performance.md

Each run is a new interpreter with one thread, timed from its start to its exit. The two scripts take turns.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from support.report import make_parser, make_row, print_json, publish, table
from support.timing import Timing, machine

README = Path(__file__).parents[1] / "README.md"


def time_script(code: str) -> Timing:
    """Run a script in an empty folder."""
    with tempfile.TemporaryDirectory() as folder:
        before, start = os.times(), time.perf_counter()
        subprocess.run([sys.executable, "-c", code], cwd=folder, stdout=subprocess.DEVNULL, check=True)
        wall, after = time.perf_counter() - start, os.times()
    return Timing(after.children_user + after.children_system - before.children_user - before.children_system, wall)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--repeats", type=int, default=3, help="runs of each script; the table has their median")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    example = README.read_text().partition("```python\n")[2].partition("```")[0]
    pairs = [(time_script(example), time_script("import torch")) for _ in range(options.repeats)]
    rows = [
        make_row(name, *(statistics.median(getattr(one, key) for one in runs) for runs in zip(*pairs, strict=True)))
        for name, key in (("Wall time", "wall"), ("CPU time", "cpu"))
    ]
    cells = [
        [row["name"], f"{row['seconds']:.1f} s", f"{row['limit_seconds']:.1f} s", f"{row['ratio_to_limit']:.1f}"]
        for row in rows
    ]
    publish(options, "readme-example", table(["", "Example", "`import torch`", "Ratio"], cells))
    if options.json:
        print_json("readme_example", vars(options), machine(), rows)


if __name__ == "__main__":
    main()
