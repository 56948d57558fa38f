"""Time the rounds of a run while one site's link is congested, with and without automatic compression.

Real processes train on Fashion-MNIST, and each site has its own throttling proxy. One link falls after the first
quarter of the rounds, and recovers for the last quarter.

    python benchmarks/congested_link.py --cases plain plain-auto
"""

from __future__ import annotations

import platform
import statistics
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

from foedus.plan import Plan
from foedus.simulations.local import LocalFederation
from support import dense_network
from support.delay_proxy import adjustable_proxy
from support.report import make_parser, make_row, print_json, print_table, table

AUTO = {"compression": {"name": "auto"}}
CASES = {
    "plain": {},
    "plain-auto": AUTO,
    "masks": {"protection": "masks"},
    "masks-auto": {"protection": "masks"} | AUTO,
}
PATIENCE_SECONDS = 3600


def measure(folder: Path, case: str, options: Any) -> dict[str, Any]:
    """Run one case in a federation of its own."""
    quarter = options.rounds // 4
    values = {"name": case, "task": "dense", "rounds": options.rounds, "cohort": {"minimum": options.sites}}
    values |= {"training": {"steps": 20, "batch_size": 32, "learning_rate": 0.1}}
    plan = Plan.model_validate(values | {"evaluation": {"metric": "accuracy", "every": quarter}} | CASES[case])
    with LocalFederation(folder) as federation, ExitStack() as proxies:
        federation.start_server()
        for index, path in enumerate(dense_network.write_shards(folder, options.data, options.sites)):
            proxy = adjustable_proxy(federation.port, options.round_trip / 1000, options.fast * 1e6)
            port, set_bandwidth = proxies.enter_context(proxy)  # the last site's link is the one that falls
            arguments = {"data": str(path), "hidden": options.hidden}
            home = federation.add_site(f"site-{index}", f"{dense_network.__file__}:make_task", arguments)
            home.config.write_text(home.config.read_text().replace(f":{federation.port}", f":{port}"))
            federation.start_site(f"site-{index}")
        federation.sign_roster()
        run = federation.submit(plan, dense_network.make_task(str(path), options.hidden).initial(0))
        commits = [time.monotonic()]
        for number in range(1, options.rounds + 1):
            federation.wait(run, lambda shown, n=number: shown.round >= n or shown.state == "failed", PATIENCE_SECONDS)
            commits.append(time.monotonic())
            set_bandwidth(1e6 * (options.slow if quarter <= number < 3 * quarter else options.fast))
        shown = federation.wait(run, seconds=PATIENCE_SECONDS)
    if shown.state != "finished":
        raise SystemExit(f"the run is {shown.state}: {shown.reason}")
    seconds = [later - earlier for earlier, later in pairwise(commits)]
    return make_row(
        case,
        statistics.mean(seconds[quarter : 3 * quarter]),
        median_seconds=statistics.median(seconds[quarter : 3 * quarter]),
        before_seconds=statistics.median(seconds[:quarter]),
        congested_accuracy=shown.rounds[3 * quarter - 1].evaluation_metrics["accuracy"],
        accuracy=shown.rounds[-1].evaluation_metrics["accuracy"],
        round_seconds=[round(each, 1) for each in seconds],
        notices=[f"round {notice.round}: {notice.text}" for notice in shown.notices if notice.round],
    )


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--data", default="fashion-mnist", help="an image dataset of foedus.simulations")
    parser.add_argument("--hidden", type=int, default=3200, help="the network's hidden units")
    parser.add_argument("--sites", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=24)
    parser.add_argument("--fast", type=float, default=100, help="Mbit/s of each link, in each direction")
    parser.add_argument("--slow", type=float, default=5, help="Mbit/s of the congested link")
    parser.add_argument("--round-trip", type=float, default=20, help="milliseconds")
    options, rows = parser.parse_args(), []
    for case in options.cases:
        with tempfile.TemporaryDirectory() as folder:
            rows.append(measure(Path(folder), case, options))
    columns = {"seconds": ".1f", "median_seconds": ".1f", "accuracy": ".3f"}
    cells = [[row["name"], *(format(row[key], spec) for key, spec in columns.items())] for row in rows]
    print_table(options, table(("Case", "Congested round, mean (s)", "Median (s)", "Accuracy"), cells))
    if options.json:
        print_json("congested_link", vars(options), {"machine": platform.machine()}, rows)
        return
    for row in rows:
        print(*(f"{row['name']}, {notice}" for notice in row["notices"]), sep="\n")


if __name__ == "__main__":
    main()
