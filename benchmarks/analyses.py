"""Measure how the CPU time of each statistical method grows with the number of rows.

python benchmarks/analyses.py --rows 10000 100000 1000000 --repeats 3

Cells are one site's CPU seconds, without reading the file, masking and the network. The number of sums and the server's
CPU seconds are those of the largest size. The data is synthetic, with eight numeric and two categorical predictors.
"""

from __future__ import annotations

import statistics
import time
from typing import Any

import numpy as np
from foedus.privacy.analytics.analyses.method import Records
from foedus.privacy.analytics.query import Query
from foedus.privacy.analytics.steps import decode_step, encode_step, run_analyses
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine

NUM_SITES = 3
NUMBERS = [f"x{index}" for index in range(8)]
PREDICTORS = [*NUMBERS, "sex", "stage"]
DICTIONARY = {
    **{name: {"type": "number", "range": [-8, 8]} for name in NUMBERS},
    "sex": {"type": "category", "categories": ["female", "male"]},
    "stage": {"type": "category", "categories": ["I", "II", "III", "IV"]},
    "event": {"type": "boolean"},
}
METHODS: dict[str, dict[str, Any]] = {
    "summary": {"columns": [*NUMBERS, "stage"], "by": "sex", "medians": NUMBERS[:1]},
    "crosstab": {"row": "stage", "column": "sex"},
    "kaplan-meier": {"time": "months", "event": "event", "by": "sex", "step": 1, "end": 60},
    "linear": {"outcome": "score", "predictors": PREDICTORS},
    "logistic": {"outcome": "event", "predictors": PREDICTORS},
    "poisson": {"outcome": "visits", "predictors": PREDICTORS},
    "cox": {"time": "months", "event": "event", "predictors": PREDICTORS},
    "boosted-trees": {"outcome": "event", "predictors": PREDICTORS},
}

Columns = dict[str, np.ndarray]


def draw_site(rng: np.random.Generator, num_rows: int) -> Columns:
    """Draw one site's columns, with outcomes that depend on all predictors."""
    columns = {name: rng.normal(size=num_rows) for name in NUMBERS}
    columns |= {"sex": rng.integers(0, 2, num_rows), "stage": rng.integers(0, 4, num_rows)}
    risk = 0.2 * sum(columns.values()) - 0.4
    death, censoring = rng.exponential(60 * np.exp(-risk)), rng.uniform(0, 60, num_rows)
    columns |= {"months": np.minimum(death, censoring), "event": death <= censoring}
    columns |= {"score": rng.normal(risk), "visits": rng.poisson(np.exp(risk))}
    return {name: values.astype(float) for name, values in columns.items()}


def measure(query: Query, sites: list[Columns]) -> tuple[float, float, int]:
    """Run an analysis, and return the CPU seconds of one site and of the server, and the number of sums."""
    records = [Records(columns) for columns in sites]
    steps, started, at_sites, num_sums = run_analyses(query), time.process_time(), 0.0, 0
    try:
        step = next(steps)
        while True:
            before = time.process_time()
            counters = [encode_step(step, one) for one in records]
            at_sites += time.process_time() - before
            num_sums += 1
            step = steps.send(decode_step(step, np.sum(counters, axis=0)))
    except StopIteration as finished:
        (result,) = finished.value
    assert not result.problem, result.problem
    return at_sites / len(sites), time.process_time() - started - at_sites, num_sums


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[10**4, 10**5, 10**6], help="rows per site, ascending")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--repeats", type=int, default=3, help="runs per method and size, of which the median counts")
    options = parser.parse_args()
    rng = np.random.default_rng(0)
    data = {size: [draw_site(rng, size) for _ in range(NUM_SITES)] for size in options.rows}
    rows, lines = [], []
    for method in options.methods:
        query = Query(name=method, analyses=[{"method": method, **METHODS[method]}], dictionary=DICTIONARY)
        measure(query, data[options.rows[0]])  # the first run imports modules
        runs = [{size: measure(query, sites) for size, sites in data.items()} for _ in range(options.repeats)]
        cells, previous = [], None
        for size in data:
            site, server, num_sums = map(statistics.median, zip(*(run[size] for run in runs), strict=True))
            rows.append(make_row(f"{method}, {size}", site, previous, server_seconds=server, sums=int(num_sums)))
            cells.append(f"{site:.2g}")
            previous = site
        lines.append([f"`{method}`", *cells, f"{num_sums:.0f}", f"{server:.2g}"])
    print_table(options, table(["Method", *(f"{size:,} rows" for size in data), "Sums", "Server"], lines))
    if options.json:
        print_json("analyses", {"rows": options.rows, "repeats": options.repeats, "sites": NUM_SITES}, machine(), rows)


if __name__ == "__main__":
    main()
