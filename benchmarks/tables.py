"""Benchmark the table reader against ``pandas.read_csv``, which is told the file's format.

python benchmarks/tables.py --rows 1000000 --json

The readers alternate in new processes, their imports are excluded, and their results are compared by checksum. foedus
uses up to four threads for a file above 2 MiB; run under ``taskset -c 0`` to measure one core.

The reader converts plain numbers while it reads. Its slower method, which keeps their text, serves columns with
--missing or --replace, ``site predict``, queries of frequent values, and a second pass after a doubtful cell.
"""

from __future__ import annotations

import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from support.report import make_parser, make_row, print_json, print_table, table

COLUMNS = ["id", "age", "sex", "weight", "troponin", "charge", "stage", "diagnosis"]
PANDAS_OPTIONS: dict[str, dict[str, Any]] = {
    "clean": {},
    "floats": {},
    "messy": {"sep": ";", "decimal": ",", "thousands": ".", "encoding": "cp1252", "skiprows": 2, "na_values": ["k.A."]},
}


def write_files(folder: Path, num_rows: int) -> None:
    """Save one table as a plain CSV file, and as a German spreadsheet export with a title and a footnote.

    A third file has normal random numbers with all their digits, as ``DataFrame.to_csv`` writes them.
    """
    import numpy as np
    import pandas
    import pyarrow as pa
    import pyarrow.compute as pc

    rng = np.random.default_rng(0)
    cents = rng.integers(100_000, 100_000_000, num_rows).tolist()
    clean = {
        "id": [f"P{index:07}" for index in range(num_rows)],
        "age": rng.integers(18, 100, num_rows),
        "sex": rng.choice(["F", "M"], num_rows),
        "weight": pa.array(rng.normal(78, 14, num_rows).round(1), mask=rng.random(num_rows) < 0.05),
        "troponin": pa.array(rng.lognormal(0, 1, num_rows).round(6), mask=rng.random(num_rows) < 0.1),
        "charge": [f"{cent / 100:.2f}" for cent in cents],
        "stage": rng.integers(1, 5, num_rows),
        "diagnosis": rng.choice(["I21", "I25", "I50", "ungeklärt"], num_rows),
    }
    cells = {name: pa.array(values).cast(pa.string()) for name, values in clean.items()}
    messy = {name: pc.replace_substring(values, ".", ",").fill_null("k.A.") for name, values in cells.items()}
    messy["charge"] = pa.array([f"{cent / 100:_.2f}".replace(".", ",").replace("_", ".") for cent in cents])
    lines = pc.binary_join_element_wise(*(values.fill_null("") for values in cells.values()), ",").to_pylist()
    (folder / "clean").write_text("\n".join([",".join(COLUMNS), *lines, ""]), "utf-8")
    lines = pc.binary_join_element_wise(*messy.values(), ";").to_pylist()
    lines = ["Patientenexport", "", ";".join(COLUMNS).upper(), *lines, "", "Quelle: Klinikum Süd", ""]
    (folder / "messy").write_bytes("\r\n".join(lines).encode("cp1252"))
    floats = {name: rng.normal(size=num_rows) for name in COLUMNS[1:-1]}
    labelled = {COLUMNS[0]: np.arange(num_rows), **floats, COLUMNS[-1]: rng.integers(0, 2, num_rows)}
    pandas.DataFrame(labelled).to_csv(folder / "floats", index=False)


def read_status(key: str) -> int:
    """Return a memory figure of this process in bytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(key))


def measure(reader: str, path: Path) -> dict[str, float]:
    """Read a file into a data frame, and return the wall time, CPU time and growth of peak memory after the imports."""
    import pandas
    from foedus.client_sdk.tables.reader import read_table

    before, started, cpu_started = read_status("VmRSS"), time.perf_counter(), time.process_time()
    if reader == "pandas":
        frame = pandas.read_csv(path, **PANDAS_OPTIONS[path.name])
    else:
        frame = read_table(path, COLUMNS).to_pandas()
    seconds, cpu, peak = time.perf_counter() - started, time.process_time() - cpu_started, read_status("VmHWM")
    return {"seconds": seconds, "cpu": cpu, "bytes": peak - before, "checksum": float(frame.iloc[:, 3:6].sum().sum())}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of eight columns")
    parser.add_argument("--runs", type=int, default=3, help="runs per reader and file, each in a new process")
    parser.add_argument("--measure", nargs=2, metavar=("READER", "FILE"), help="make one measurement")
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(options.measure[0], Path(options.measure[1]))))
        return
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        write_files(Path(folder), options.rows)
        for name in PANDAS_OPTIONS:
            results: dict[str, list[dict[str, float]]] = {"foedus": [], "pandas": []}
            for reader in list(results) * options.runs:
                command = [sys.executable, __file__, "--measure", reader, str(Path(folder, name))]
                results[reader].append(json.loads(subprocess.run(command, check=True, capture_output=True).stdout))
            ours, theirs = (
                {key: statistics.median(r[key] for r in runs) for key in runs[0]} for runs in results.values()
            )
            assert abs(ours["checksum"] / theirs["checksum"] - 1) < 1e-9, "the readers disagree"
            rows.append(
                make_row(
                    name,
                    round(ours["seconds"], 3),
                    round(theirs["seconds"], 3),
                    cpu_ratio=round(ours["cpu"] / theirs["cpu"], 2),
                    peak_mb=round(ours["bytes"] / 1e6, 1),
                    pandas_peak_mb=round(theirs["bytes"] / 1e6, 1),
                    memory_ratio=round(ours["bytes"] / max(theirs["bytes"], 1), 2),
                )
            )
    columns = {"seconds": ".2f", "ratio_to_limit": ".2f", "cpu_ratio": ".2f", "peak_mb": ".0f", "memory_ratio": ".2f"}
    header = ["File", "Seconds", "Time / pandas", "CPU time / pandas", "Peak MB", "Memory / pandas"]
    cells = [[row["name"], *(format(row[key], spec) for key, spec in columns.items())] for row in rows]
    print_table(options, table(header, cells))
    if options.json:
        machine = {"cpus": os.cpu_count(), "platform": platform.platform(), "python": platform.python_version()}
        print_json("tables", {"rows": options.rows, "runs": options.runs}, machine, rows)


if __name__ == "__main__":
    main()
