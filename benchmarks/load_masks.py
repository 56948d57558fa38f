"""Run one round of secure aggregation with many sites, of which some are killed after sharing their secrets.

The server and the sites are those of ``load.py``. The server must reconstruct the dropouts' mask keys, and the new
model is compared with the weighted mean of the survivors' updates.

    python benchmarks/load_masks.py --sites 500 --dropouts 0.1
"""

from __future__ import annotations

import signal
import sys

from support.load.dropouts import TASK, measure_dropouts
from support.load.federation import open_federation
from support.report import make_parser, print_json, print_table, table
from support.timing import machine


def main() -> None:
    """Run the benchmark."""
    parser = make_parser(__doc__)
    parser.add_argument("--sites", type=int, default=500, help="number of sites")
    parser.add_argument("--dropouts", type=float, default=0.1, help="fraction of the sites that drop out")
    parser.add_argument("--values", type=int, default=1000, help="float32 values in the model")
    parser.add_argument("--deadline-seconds", type=float, help="the plan's cohort.deadline_seconds")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # stops the server and removes the homes
    cohort = {"deadline_seconds": options.deadline_seconds} if options.deadline_seconds else {}
    with open_federation(options.sites, values=options.values, task=TASK) as federation:
        row = measure_dropouts(federation, round(options.dropouts * options.sites), cohort)
    cells = [f"{row[key]:.3g}" for key in ("seconds", "round_seconds", "peak_mb", "relative_error")]
    header = ["", "Server CPU (s)", "Round (s)", "Server memory (MB)", "Relative error"]
    print_table(options, table(header, [[row["name"], *cells]]))
    if options.json:
        params = {key: getattr(options, key) for key in ("sites", "dropouts", "values", "deadline_seconds")}
        print_json("load_masks", params, machine(), [row])


if __name__ == "__main__":
    main()
