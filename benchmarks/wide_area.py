"""Benchmark whole rounds of real sites, each behind its own slow link, and compare them with `foedus plan check`.

    python benchmarks/wide_area.py --modes plain masks robust --page docs/results/secure-aggregation.md
    python benchmarks/wide_area.py --direct --modes trimmed-mean
    python benchmarks/wide_area.py --mb 100 --modes trimmed-mean --tasks transfer --rounds 1 --reset-seconds 60
    python benchmarks/wide_area.py --mb 46.76 --modes plain robust --tasks transfer --rounds 2  # a ResNet-18's size

The server and the sites run as processes with mutual TLS and default settings, without evaluation. The task "transfer"
does no training. The task "dp-sgd" trains a classifier with automatic settings at ε = 8. A row is the median round
after the first. The difference between the two tasks' plain rounds counts as training. Ratios leave it out, and refer
to the task "transfer". Peak memory is that of a main process during the whole run, without the task's processes.
"""

from __future__ import annotations

import argparse
import math
import os
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from foedus.client_sdk.tasks.entry import load_task
from foedus.models.modelfile import Model
from foedus.plan import Plan
from foedus.simulations.local import OPEN_POLICY, LocalFederation
from support.opt_outs import PLAIN_PLAN
from support.report import make_parser, make_row, print_json, publish, table
from support.rounds import status_mb
from support.site_links import SERVER, SiteLinks
from support.timing import machine

MODES: dict[str, dict[str, Any]] = {
    "plain": {},
    "masks": {"protection": "masks"},
    "trimmed-mean": {"protection": "committee", "aggregator": {"name": "trimmed-mean", "f": 1}},
    "robust": {"protection": "auto", "aggregator": {"name": "robust"}},
}
TASKS: dict[str, tuple[str, dict[str, Any]]] = {
    "transfer": ("make_transfer", {"training": {"steps": 1}}),
    "dp-sgd": ("make_classifier", {"privacy": {"tune": "auto", "target_epsilon": 8}}),
}
# Heading, key and format of each column.
COLUMNS = (
    ("Round", "seconds", "{:.2f} s"),
    ("Without training", "net_seconds", "{:.2f} s"),
    ("Predicted", "predicted_seconds", "{:.2f} s"),
    ("Busiest site sends", "site_mb", "{:,.2f} MB"),
    ("Server sends", "server_mb", "{:,.1f} MB"),
    ("Peak memory, site", "peak_mb", "{:,.0f} MB"),
    ("Peak memory, server", "server_peak_mb", "{:,.0f} MB"),
)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--mb", type=float, nargs="+", default=[0.03, 4], help="model sizes in MB")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--sites", type=int, default=5, help="number of sites")
    parser.add_argument("--rounds", type=int, default=6, help="rounds per run")
    parser.add_argument("--mbit", type=float, default=100, help="each site's bandwidth in each direction, in Mbit/s")
    parser.add_argument("--rtt-ms", type=float, default=40, help="round-trip time between any two parties")
    parser.add_argument("--server-mbit", type=float, default=1e6, help="the server's bandwidth")
    parser.add_argument("--direct", action="store_true", help="let the members listen, and so bypass the relay")
    parser.add_argument("--reset-seconds", type=float, help="close two members' connections at this interval")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"  # all sites share this machine
    rows = []
    for mb in options.mb:
        times: dict[tuple[str, str], float] = {}
        for task in options.tasks:
            for mode, row in measure(options, mb, task):
                times[task, mode] = row["seconds"]
                print(f"{row['name']}: {row['seconds']:.2f} s", file=sys.stderr, flush=True)
                rows.append(row | compare(times, task, mode))
    cells = [
        [row["name"], *(form.format(row[key]) if row.get(key) else "" for _, key, form in COLUMNS)] for row in rows
    ]
    publish(options, "wide-area", table(["", *(heading for heading, _, _ in COLUMNS)], cells))
    if options.json:
        print_json("wide_area", vars(options), machine(), rows)


def compare(times: dict[tuple[str, str], float], task: str, mode: str) -> dict[str, float]:
    """Return a round's time without training and its ratios, as far as the baselines have been measured."""
    plain, masks = times.get(("transfer", "plain")), times.get(("transfer", "masks"), math.inf)
    if plain is None or (task, "plain") not in times:
        return {}
    net = times[task, mode] - (times[task, "plain"] - plain)
    return {"net_seconds": net, "limit_seconds": plain, "ratio_to_limit": net / plain, "ratio_to_masks": net / masks}


def measure(options: argparse.Namespace, mb: float, task: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Start a federation, and yield a row for each mode."""
    function, keys = TASKS[task]
    entry = f"{Path(__file__).resolve().parent / 'support' / 'wide_area_tasks.py'}:{function}"
    names, parameters = [f"site{number}" for number in range(options.sites)], {"num_values": math.ceil(mb * 250_000)}
    links = SiteLinks(options.mbit, options.rtt_ms / 1000, options.server_mbit)
    with (
        tempfile.TemporaryDirectory(prefix="foedus-wide-") as folder,
        LocalFederation(Path(folder), policy=OPEN_POLICY) as federation,
    ):
        federation.start_server()
        for number, name in enumerate(names):
            home = federation.add_site(name, entry, parameters | {"number": number})
            reroute(federation, links, name, home.config, direct=options.direct)
        federation.sign_roster(names[:4] if len(names) > 3 else ())
        for name in names:
            federation.start_site(name)
        if options.reset_seconds:
            links.keep_resetting(names[:2], options.reset_seconds)
        for seed, mode in enumerate(options.modes):
            plan = {**PLAIN_PLAN, "name": mode, "task": "toy", "rounds": options.rounds, "evaluation": {"every": 0}}
            plan |= {"cohort": {"minimum": options.sites}, **keys, **MODES[mode]}
            initial = load_task(entry, parameters, federation.folder).initial(seed)
            for process in federation.processes.values():
                Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # resets the peak memory
            start, end = time_median_round(federation, plan, initial)
            row = make_row(
                f"{mb:g} MB, {task}, {mode}",
                end - start,
                predicted_seconds=predict_seconds(options, plan, initial),
                rule=federation.client.status(federation.client.runs()[-1]).plan["aggregator"]["name"],
                site_mb=max(links.count_sent(name, start, end) for name in names) / 1e6,
                server_mb=links.count_sent(SERVER, start, end) / 1e6,
                peak_mb=max(status_mb(federation.processes[name].pid, "VmHWM") or 0.0 for name in names),
                server_peak_mb=status_mb(federation.processes["server"].pid, "VmHWM"),
                failed_jobs=federation.log("server").count('"committee_failed"'),
                sessions=sum(federation.log(name).count('"session_opened"') for name in names),
            )
            yield mode, row


def predict_seconds(options: argparse.Namespace, plan: dict[str, Any], initial: Model) -> float | None:
    """Return the time of a round according to ``foedus plan check``."""
    from foedus.planning.check.verdict import Runnable, check_plan
    from foedus.privacy.committee.network import SiteLink

    checked = check_plan(plan, options.sites, initial.layout, SiteLink(options.mbit * 1e6 / 8, options.rtt_ms / 1000))
    assert isinstance(checked, Runnable)
    return checked.seconds


def reroute(federation: LocalFederation, links: SiteLinks, name: str, config: Path, *, direct: bool) -> None:
    """Edit a site's configuration so that its connections cross its link."""

    def find_caller(port: int) -> str:
        for site, process in federation.processes.items():
            if any(one.laddr[1:] == (port,) for one in psutil.Process(process.pid).net_connections("tcp")):
                return site
        raise ConnectionResetError

    text = config.read_text().replace(f":{federation.port}", f":{links.add(SERVER, federation.port, lambda _: name)}")
    if direct:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
            public = links.add(name, port, find_caller)
        text += f'\n[peers]\nlisten = "127.0.0.1:{port}"\naddress = "127.0.0.1:{public}"\n'
    config.write_text(text)


def time_median_round(federation: LocalFederation, plan: dict[str, Any], initial: Model) -> tuple[float, float]:
    """Run a plan, and return the start and end of its median round. The first round includes starting the workers."""
    run = federation.submit(Plan.model_validate(plan), initial)
    list(federation.client.watch(run))  # unlike polling, this takes no CPU time from the rounds
    done = federation.show(run)
    assert done.state == "finished", done.reason
    spans = [(round.started, round.finished) for round in done.rounds]
    spans = sorted(spans[1:] or spans, key=lambda span: span[1] - span[0])
    return spans[(len(spans) - 1) // 2]


if __name__ == "__main__":
    main()
