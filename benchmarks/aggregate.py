"""Benchmark aggregation rules against one read of the updates and against other libraries.

    python benchmarks/aggregate.py [--n 20] [--d 1000000] [--threads 1] [--kernel numpy] [--json]
    python benchmarks/aggregate.py [--out-of-core] --page docs/results/performance.md
    python benchmarks/aggregate.py --growth FOLDER

Times are median CPU seconds, interleaved in one process. The baseline sums the N x D float32 values once, with torch
if it is installed. ``peak_mb`` is the peak allocation of one call, excluding the updates. ``--growth`` plots the ratio
to the baseline by N and by D. ``--out-of-core`` compares 20 files of 100 MB with the same updates in memory, and
reports the peak memory of the whole process.

Flower's message-based Bulyan selects in one step, whereas its legacy version and foedus select iteratively. The
geometric median runs up to 100 iterations in foedus and 3 in ByzFL, and centered clipping runs 10 in both. Threads work
on blocks of 131,072 coordinates, so small models and memory-bound rules gain little from ``--threads``.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from foedus.aggregators.compute.rows import FLOAT_BYTES, ArrayRows, MappedRows, Rows, Window
from support.charts import draw_lines
from support.processes import run_isolated
from support.report import make_parser, make_row, print_json, publish, table
from support.rules import RULES, Size, make_update, measure, rule_workload
from support.timing import machine, time_interleaved

GROWTH_RULES = ["mean", "median", "trimmed-mean", "meamed", "multi-krum", "bulyan", "geometric-median", "mda"]
GROWTH_N = (10, 20, 50, 100)
GROWTH_D = (10**5, 10**6, 10**7, 10**8)
STORED_RULES = ("mean", "median", "multi-krum", "bulyan")
STORED_D = 25 * 10**6

Result = tuple[dict[str, Any], list[dict[str, Any]]]


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--n", type=int, default=20, help="number of updates")
    parser.add_argument(
        "--d", type=lambda text: int(float(text)), help="parameters per update; default 1e6, or 25e6 out of core"
    )
    parser.add_argument("--threads", type=int, default=1, help="aggregation threads")
    parser.add_argument("--kernel", choices=("best", "numpy"), default="best", help="compute kernel")
    parser.add_argument("--repeats", type=int, default=5, help="number of measurements")
    parser.add_argument("--rules", nargs="+", choices=RULES, default=list(RULES), help="measure only these rules")
    parser.add_argument("--without-peers", action="store_true", help="skip other libraries")
    parser.add_argument("--growth", type=Path, metavar="FOLDER", help="write a scaling chart to this folder")
    parser.add_argument("--out-of-core", action="store_true", help="read the updates from files")
    options = parser.parse_args()
    d = options.d or (STORED_D if options.out_of_core else 10**6)
    size = Size(options.n, d, options.threads, options.kernel == "numpy", options.repeats)
    if options.growth:
        params, rows = measure_growth(size, options.growth)
    elif options.out_of_core:
        params, rows = measure_out_of_core(size, [name for name in STORED_RULES if name in options.rules])
    else:
        params, rows = run_isolated(measure, size, options.rules, not options.without_peers)
    kind = "growth" if options.growth else "out-of-core" if options.out_of_core else f"threads {size.threads}"
    publish(options, f"{params['kernel'].split()[0]}, {kind}", format_table(rows))
    if options.json:
        print_json("aggregate", params, machine(), rows)


def measure_growth(size: Size, folder: Path) -> Result:
    """Measure and plot scaling in N and D. Sizes that do not fit in memory give null values."""
    by_n, by_d = [replace(size, n=n) for n in GROWTH_N], [replace(size, d=d) for d in GROWTH_D]
    samples = {point: run_isolated(measure, point, GROWTH_RULES, False)[1] for point in {*by_n, *by_d} if _fits(point)}
    ratios = {point: {row["name"]: row["ratio_to_limit"] for row in rows} for point, rows in samples.items()}
    lines = {
        f"Reads, by updates of {size.d:,} parameters": {str(point.n): point for point in by_n},
        f"Reads, by parameters of {size.n} updates": {f"{point.d:.0e}": point for point in by_d},
    }
    panels = {
        title: {name: {x: ratios.get(point, {}).get(name) for x, point in line.items()} for name in GROWTH_RULES}
        for title, line in lines.items()
    }
    draw_lines(folder / "growth.svg", panels, "", log=True)
    rows = [
        {**row, "name": f"{row['name']}, n {point.n}, d {point.d}"}
        for point in dict.fromkeys([*by_n, *by_d])
        for row in samples.get(point) or [make_row(name) for name in GROWTH_RULES]
    ]
    return size.params(), rows


def measure_out_of_core(size: Size, names: list[str]) -> Result:
    """Compare rules on memory-mapped files with the same updates in memory."""
    rows = []
    with tempfile.TemporaryDirectory(prefix="foedus-rows-") as name:
        paths = run_isolated(_write_updates, Path(name), size)
        for rule_name in names:
            samples = [
                (
                    run_isolated(_time_mapped, rule_name, paths, size),
                    run_isolated(_time_in_memory, rule_name, paths, size),
                )
                for _ in range(3)
            ]
            cpu, limit = (statistics.median(pair[which][0] for pair in samples) for which in (0, 1))
            peak_mb = max(mapped[1] for mapped, _ in samples)
            rows.append(make_row(rule_name, cpu, limit, peak_mb=peak_mb))
    return {**size.params(), "limit": "the same rows in memory"}, rows


def format_table(rows: list[dict[str, Any]]) -> str:
    """Format the rows as Markdown, omitting empty columns."""
    columns: dict[str, Callable[[dict[str, Any]], float | None]] = {
        "CPU time / baseline": lambda row: row["ratio_to_limit"],
        "one thread / foedus": lambda row: row.get("speedup"),
        **{
            f"{peer} / foedus": lambda row, peer=peer: row.get("ratios_to_peers", {}).get(peer)
            for peer in ("flwr", "flwr messages", "byzfl")
        },
        "peak MB": lambda row: row["peak_mb"],
    }
    shown = {title: figure for title, figure in columns.items() if any(figure(row) is not None for row in rows)}
    return table(
        ["", *shown], [[row["name"], *(_format_value(figure(row)) for figure in shown.values())] for row in rows]
    )


def _format_value(figure: float | None) -> str:
    return "" if figure is None else f"{figure:.2g}" if figure < 10 else f"{figure:.0f}"


def _fits(size: Size) -> bool:
    """Return whether the updates fit in two thirds of the available memory."""
    lines = Path("/proc/meminfo").read_text().splitlines()
    (free_kb,) = (int(line.split()[1]) for line in lines if line.startswith("MemAvailable:"))
    return FLOAT_BYTES * size.n * size.d < 2 / 3 * 1024 * free_kb


def _write_updates(folder: Path, size: Size) -> list[Path]:
    paths = [folder / f"{index:03}" for index in range(size.n)]
    for index, path in enumerate(paths):
        make_update(index, size.d).tofile(path)
    return paths


def _time_mapped(name: str, paths: list[Path], size: Size) -> tuple[float, float]:
    return _time_rule(MappedRows(tuple(map(Window, paths)), size.d), name, size)


def _time_in_memory(name: str, paths: list[Path], size: Size) -> tuple[float, float]:
    updates_ND = np.empty((size.n, size.d), np.float32)
    for path, row_D in zip(paths, updates_ND, strict=True):
        row_D[:] = np.fromfile(path, np.float32)
    return _time_rule(ArrayRows(updates_ND), name, size)


def _time_rule(rows: Rows, name: str, size: Size) -> tuple[float, float]:
    """Return a rule's CPU seconds and the peak resident memory of this process in megabytes."""
    cpu = time_interleaved({name: rule_workload(name, rows, size)}, size.repeats)[name].cpu
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return cpu, int(status["VmHWM"].split()[0]) * 1024 / 1e6


if __name__ == "__main__":
    main()
