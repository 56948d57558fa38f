"""Benchmark committee rounds between real processes: the cost of latency, and peak memory.

The server and the sites run as processes with mutual TLS, and the task only produces an update. Every site reaches the
server through a proxy that adds the round-trip time, and the members exchange all frames through the server's relay.
The baseline is the first round-trip time, through the same proxy.

    python benchmarks/committee_network.py --sites 7 --values 1000000 --round-trips 0 50
    python benchmarks/committee_network.py --sites 7 --values 10000000 --round-trips 0 --rounds 2
"""

from __future__ import annotations

import argparse
import os
import platform
import statistics
import tempfile
from pathlib import Path
from typing import Any

from foedus.client_sdk.task_source import load_task
from foedus.plan import AggregatorPlan, Cohort, Evaluation, LocalTraining, Plan
from foedus.privacy.peers.records import SERVER_NAME
from foedus.simulations.local import LocalFederation
from support.delay_proxy import delay_proxy
from support.report import make_parser, make_row, print_json, table
from support.rounds import TASK, count_received_bytes, status_mb

TIMEOUT_SECONDS = 3600.0


def measure(options: argparse.Namespace, round_trip_ms: float) -> dict[str, Any]:
    """Run a federation, and return its median round time, the members' peak memory and the relayed bytes."""
    names = [f"site{number}" for number in range(options.sites)]
    members = [*names[:3], SERVER_NAME] if options.server_member or options.sites == 3 else names[:4]
    with (
        tempfile.TemporaryDirectory(prefix="foedus-committee-") as folder,
        LocalFederation(Path(folder)) as federation,
        delay_proxy(federation.port, round_trip_ms / 1000, options.mbit and options.mbit * 1e6) as port,
    ):
        (federation.folder / "task.py").write_text(TASK)
        entry = f"{federation.folder / 'task.py'}:make"
        federation.start_server()
        for number, name in enumerate(names):
            home = federation.add_site(name, entry, {"num_values": options.values, "bump": (number + 1) * 1e-3})
            home.config.write_text(home.config.read_text().replace(f":{federation.port}", f":{port}"))
        federation.sign_roster(members)
        for name in names:
            federation.start_site(name)
        plan = Plan(
            name="committee",
            task="echo",
            rounds=options.rounds,
            protection="committee",
            aggregator=AggregatorPlan(name=options.rule, f=1),
            cohort=Cohort(minimum=options.sites),
            training=LocalTraining(steps=1),
            evaluation=Evaluation(every=0),
        )
        run = federation.submit(plan, load_task(entry, {"num_values": options.values}, federation.folder).initial(0))
        done = federation.wait(run, seconds=TIMEOUT_SECONDS)
        assert done.state == "finished", done.reason
        seconds = [round.finished_unix_seconds - round.started_unix_seconds for round in done.rounds]
        peaks = {name: status_mb(process.pid, "VmHWM") or 0.0 for name, process in federation.processes.items()}
        return {
            "seconds": statistics.median(seconds[1:] or seconds),  # the first round includes connecting
            "peak_mb": max(peaks[name] for name in members if name != SERVER_NAME),
            "server_peak_mb": peaks["server"],
            "relayed_mb": count_received_bytes(federation, "committee") / options.rounds / 1e6,
            "jobs": federation.log(members[0]).count("committee_job_computed"),
        }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--sites", type=int, default=7, help="number of sites")
    parser.add_argument("--values", type=int, default=10**6, help="number of values in the model")
    parser.add_argument("--rule", default="trimmed-mean", help="aggregation rule, with f = 1")
    parser.add_argument("--rounds", type=int, default=4, help="rounds per measurement")
    parser.add_argument("--round-trips", type=float, nargs="+", default=[0, 50], help="round-trip times in ms")
    parser.add_argument("--mbit", type=float, help="each site's bandwidth in each direction, in Mbit/s")
    parser.add_argument("--server-member", action="store_true", help="make the server the fourth member")
    options = parser.parse_args()
    results = {f"{round_trip:g} ms": measure(options, round_trip) for round_trip in options.round_trips}
    baseline = next(iter(results.values()))["seconds"]
    rows = [make_row(name, limit_seconds=baseline, **result) for name, result in results.items()]
    if options.json:
        machine = {"python": platform.python_version(), "cpus": os.cpu_count()}
        print_json("committee_network", vars(options), machine, rows)
        return
    columns = {
        "Seconds per round": "seconds",
        "Member site, peak MB": "peak_mb",
        "Server, peak MB": "server_peak_mb",
        "Relayed MB per round": "relayed_mb",
    }
    print(
        table(
            ["Round trip", *columns], [[row["name"], *(f"{row[key]:.1f}" for key in columns.values())] for row in rows]
        )
    )


if __name__ == "__main__":
    main()
