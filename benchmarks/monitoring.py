"""Compare the link and straggler metrics of real processes with known delays, and time a scrape.

python benchmarks/monitoring.py
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import numpy as np
from foedus import ArrayTask
from foedus.core.clock import SystemClock
from foedus.plan import Plan
from foedus.protos.messages import TimedTransfer
from foedus.server.assembly import build_federation
from foedus.server.commands.init import initialise
from foedus.server.services.gauges import observe_sites
from foedus.server.storage.database import Store
from foedus.simulations.local import LocalFederation
from prometheus_client.parser import text_string_to_metric_families
from support.delay_proxy import delay_proxy
from support.report import make_parser, make_row, print_json, table
from support.timing import machine

SIZE = 1_000_000  # a model of 4 MB
MEGABITS = (5, 20, 100)
ROUND_TRIP_SECONDS = 0.02
EXTRA_SECONDS = 2.0
ROUNDS = 5


def make_task(seconds: float = 0.0) -> ArrayTask:
    """Return a task whose training only sleeps."""

    def train(arrays: dict[str, Any], _job: Any) -> tuple[dict[str, Any], int]:
        time.sleep(seconds)
        return {"w": arrays["w"] + np.random.default_rng().standard_normal(SIZE, np.float32)}, 10

    def initial(seed: int) -> dict[str, Any]:
        return {"w": np.random.default_rng(seed).standard_normal(SIZE, np.float32)}

    return ArrayTask(name="sleep", initial=initial, train=train, evaluate=lambda _arrays: (10, {"loss": 0.0}))


def scrape(port: int) -> dict[tuple[str, ...], float]:
    """Return the samples by their name and the values of their sorted labels."""
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    return {(s.name, *(s.labels[key] for key in sorted(s.labels))): s.value for f in families for s in f.samples}


def run(federation: LocalFederation, sites: list[str], rounds: int, seed: int) -> dict[tuple[str, ...], float]:
    """Run some rounds without evaluation, and scrape the server."""
    values = {"name": "monitoring", "task": "sleep", "rounds": rounds, "training": {"steps": 1}}
    plan = Plan.model_validate(values | {"cohort": {"minimum": len(sites)}, "evaluation": {"every": 0}})
    done = federation.wait(federation.submit(plan, make_task().initial(seed)), seconds=600)
    if done.state != "finished":
        raise SystemExit(f"the run is {done.state}: {done.reason}")
    return scrape(federation.web_port)


def measure_links(folder: Path) -> str:
    with ExitStack() as stack:
        federation = stack.enter_context(LocalFederation(folder))
        federation.start_server()
        sites = [f"link-{megabits}" for megabits in MEGABITS]
        for site, megabits in zip(sites, MEGABITS, strict=True):
            port = stack.enter_context(delay_proxy(federation.port, ROUND_TRIP_SECONDS, megabits * 1e6, shared=True))
            home = federation.add_site(site, f"{__file__}:make_task")
            home.config.write_text(home.config.read_text().replace(f":{federation.port}", f":{port}"))
            federation.start_site(site)
        scrapes = [run(federation, sites, 1, seed) for seed in range(ROUNDS)]

    def summarise(site: str, direction: str) -> str:
        rates = [8e-6 * each["foedus_site_link_bytes_per_second", direction, site] for each in scrapes]
        return f"{statistics.median(rates):.1f} ({min(rates):.1f}–{max(rates):.1f})"

    rows = [(str(m), summarise(site, "up"), summarise(site, "down")) for site, m in zip(sites, MEGABITS, strict=True)]
    return table(("Link, Mbit/s", "Reported up", "Reported down"), rows)


def measure_stragglers(folder: Path) -> str:
    sleeps = {"a": 1.0, "b": 1.0, "c": 1.0, "d": 1.0 + EXTRA_SECONDS}
    with LocalFederation(folder) as federation:
        federation.start_server()
        for site, seconds in sleeps.items():
            federation.add_site(site, f"{__file__}:make_task", {"seconds": seconds})
            federation.start_site(site)
        before, after = run(federation, [*sleeps], 1, 0), run(federation, [*sleeps], ROUNDS, 1)
    rows = []
    for site, seconds in sleeps.items():
        key = "foedus_site_straggler_seconds_total", site
        rows.append((site, f"{seconds:.0f} s", f"{(after[key] - before[key]) / ROUNDS:.2f} s"))
    return table(("Site", "Training time", "Straggler time per round"), rows)


async def measure_scrape(folder: Path, num_sites: int) -> tuple[str, ...]:
    """Time the two steps of a scrape in this process, on a real database with simulated members."""
    address = "127.0.0.1:1"
    home = initialise(folder, federation="scrape", address=address, listen=address, clock=SystemClock())
    store = Store(home.database)
    fed = build_federation(home, home.read_config(), SystemClock(), store)
    for number in range(num_sites):
        fed.registry.add(site := f"site-{number}", "site", key_sha256=str(number), expires=time.time() + 1e6)
        fed.registry.set_last_seen(site, time.time())
        for direction in ("up", "down"):
            fed.links.record(site, direction, TimedTransfer(10**6, 0.3))
    on_loop, in_thread = [], []
    for _ in range(21):
        started = time.thread_time()
        await observe_sites(fed)
        observed = time.thread_time()
        page = fed.metrics.page()
        on_loop.append(observed - started)
        in_thread.append(time.thread_time() - observed)
    store.close()
    times = (f"{1e3 * statistics.median(seconds):.1f} ms" for seconds in (on_loop, in_thread))
    return str(num_sites), *times, f"{len(page) / 1e3:.0f} kB"


def measure_scrapes(folder: Path) -> str:
    rows = [asyncio.run(measure_scrape(folder / str(num_sites), num_sites)) for num_sites in (10, 100, 1000)]
    return table(("Sites", "On the event loop", "On the HTTP thread", "Page"), rows)


def main() -> None:
    parser = make_parser(__doc__)
    options, rows = parser.parse_args(), []
    for name, measure in {"scrapes": measure_scrapes, "stragglers": measure_stragglers, "links": measure_links}.items():
        with tempfile.TemporaryDirectory() as folder:
            text = measure(Path(folder))
        if not options.json:
            print(text, end="\n\n", flush=True)
        rows.append(make_row(name, table=text))
    if options.json:
        print_json("monitoring", {}, machine(), rows)


if __name__ == "__main__":
    main()
