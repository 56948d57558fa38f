"""Measure the time and memory that a site needs to identify its records.

    python benchmarks/record_keys.py --records 1000000

The records are rows of 20 random features in a ``TensorDataset``, with or without a person each. Times are relative to
reading every example once. Memory is the peak that a step allocates in NumPy and Python, from a second run.
"""

from __future__ import annotations

import tempfile
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from foedus import split_records
from foedus.client_sdk.ledger.members import name_split
from foedus.client_sdk.people.copies import CopyFinder
from foedus.client_sdk.people.disjoint import fingerprint_records
from foedus.client_sdk.task import no_check
from foedus.client_sdk.tasks.torch_split import fingerprint_people
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from torch.utils.data import Subset, TensorDataset


def measure_seconds(step: Callable[[], Any]) -> float:
    """Return the CPU time of a step."""
    start = time.process_time()
    step()
    return time.process_time() - start


def measure_steps(num_records: int, folder: Path) -> list[list[str]]:
    """Return the time and the memory of each step, and the size of the stored keys."""
    ids = torch.arange(num_records)
    records = TensorDataset(torch.randn(num_records, 20), ids % 2, ids)
    training, held_out = split_records(records)
    withdrawn: Any = fingerprint_records(training, Subset(held_out, range(1, len(held_out))), no_check)
    name_split(folder, "patients", withdrawn, ())
    steps: dict[str, Callable[[], Any]] = {
        "Read every example": lambda: sum(len(records[index]) for index in range(num_records)),
        "`split_records` by content": lambda: split_records(records),
        "Find copies": lambda: CopyFinder()(training, no_check, "copies"),
        "Compare the sets by content": lambda: fingerprint_records(training, held_out, no_check),
        "Compare the sets by person": lambda: fingerprint_people(training, held_out, 2, no_check),
        "Compare with the stored keys": lambda: name_split(folder, "patients", withdrawn, ()),
    }
    seconds, lines = {name: measure_seconds(step) for name, step in steps.items()}, []
    for name, step in steps.items():
        tracemalloc.start()
        step()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        ratio = seconds[name] / seconds["Read every example"]
        lines.append([name, f"{seconds[name]:.1f}", f"{ratio:.2f}", f"{peak / 1e6:.0f}"])
    stored = sum(path.stat().st_size for path in folder.rglob("*.npz"))
    return [*lines, ["Stored keys, on disk", "", "", f"{stored / 1e6:.0f}"]]


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--records", type=int, default=1_000_000, help="records at the site")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        lines = measure_steps(arguments.records, Path(folder))
    print_table(arguments, table(("Step", "CPU seconds", "Relative time", "MB"), lines))
    if arguments.json:
        print_json("record_keys", {"records": arguments.records}, machine(), [make_row("steps", table=lines)])


if __name__ == "__main__":
    main()
