"""Benchmark the time that Chromium takes to show each dashboard view of a long run.

python benchmarks/dashboard.py --rounds 1000 --sites 100

The run is written into the database of a real server, with metrics, scores, timelines, traffic and audit entries for
every site and round. Each load uses a new dashboard process and browser context, so nothing is cached. It is timed from
the navigation until the view and its charts are drawn. The CPU time of each process is also reported.

The server's time goes to scans of the run's participations, in two threads outside its event loop.
"""

from __future__ import annotations

import json
import os
import platform
import random
import shutil
import statistics
import subprocess
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import psutil
from foedus.core.clock import SystemClock
from foedus.plan import Plan
from foedus.server.config import ServerHome
from foedus.server.storage.audit_log import append_event
from foedus.server.storage.database import Store
from foedus.server.storage.records import RunState
from foedus.server.storage.registry import Registry
from foedus.server.storage.runs import RunRecords
from foedus.simulations.local import FOEDUS, LocalFederation
from playwright.sync_api import Browser, sync_playwright
from support.report import make_parser, make_row, print_json, table

RUN, DIGEST = "0123456789ab", "0" * 64
VIEWS = ("runs", "overview", "learning", "privacy", "updates", "traffic", "sites", "audit")
FLAGS = [
    *("--disable-background-networking", "--disable-component-update", "--disable-gpu", "--disable-quic"),
    *("--disable-sync", "--no-first-run", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"),
]
# The page draws its charts before it reports that it is live.
TIME_DRAWING = """window.drawn = new Promise((resolve, reject) => {
    new MutationObserver(() => {
        const state = document.getElementById("connection")?.textContent ?? "Connecting";
        if (state === "Live") requestAnimationFrame(() => setTimeout(() => resolve(performance.now() / 1000)));
        else if (state && state !== "Connecting") reject(document.getElementById("problem").textContent);
    }).observe(document, { childList: true, subtree: true });
})"""
COLUMNS = {
    "seconds": "Load (s)",
    "server_cpu": "Server CPU (s)",
    "dashboard_cpu": "Dashboard CPU (s)",
    "browser_cpu": "Browser CPU (s)",
}


def write_run(store: Store, num_rounds: int, num_sites: int) -> None:
    """Store a finished Multi-Krum run with DP-SGD, in which every site trains and evaluates in every round."""
    rng, clock, sites = random.Random(0), SystemClock(), [f"hospital-{k:03}" for k in range(num_sites)]
    settings = {
        "aggregator": {"name": "multi-krum", "f": 1},
        "privacy": {"unit": "example", "target_epsilon": 8},
        "evaluation": {"metric": "accuracy"},
    }
    plan = Plan.model_validate(
        {"name": "long", "task": "toy", "rounds": num_rounds, "training": {"steps": 9}} | settings
    )
    runs = RunRecords(store, clock)
    runs.move(runs.create(plan, DIGEST, RUN).id, RunState.FINISHED, allowed=[RunState.QUEUED])
    for site in sites:
        Registry(store, clock).add(site, "site", key_sha256=DIGEST, expires=clock.now() + 7 * 86_400)

    def draw_metrics(number: int) -> str:
        error = number**-0.3 * rng.uniform(0.4, 0.5)
        return json.dumps({"loss": 2 * error, "accuracy": 1 - error, "auc": 1 - error / 2})

    with store.transaction("writing the run") as db:
        for number in range(1, num_rounds + 1):
            start = clock.now() - 60 * (num_rounds - number + 1)
            db.execute(
                "INSERT INTO rounds (run, number, state, reason, attempt, target, quorum, available, protection, "
                "base_sha256, started, finished, model_sha256, training_metrics, evaluation_metrics) "
                "VALUES (?1, ?2, 'evaluated', '', 1, ?3, ?3, ?4, 'none', ?5, ?6, ?6 + 60, ?5, ?7, ?8)",
                (RUN, number, num_sites, json.dumps(sites), DIGEST, start, draw_metrics(number), draw_metrics(number)),
            )
            excluded = rng.sample(sites, 3)
            for site in sites:
                kept, dropped = ("accepted", "", ""), ("rejected", "LeftOut", "excluded by multi-krum")
                end = start + rng.uniform(15, 40)
                training = [["download", start, start + 3], ["train", start + 3, end], ["upload", end, end + 8]]
                evaluation = [["download", start + 50, start + 53], ["evaluate", start + 53, start + 58]]
                for phase, outcome, score, activities in (
                    ("train", dropped if site in excluded else kept, rng.uniform(1, 2), training),
                    ("evaluate", kept, None, evaluation),
                ):
                    key = (RUN, number, phase, site)
                    db.execute(
                        "INSERT INTO participations (run, round, phase, site, verdict, code, reason, score, metrics, "
                        "sha256, num_examples, num_steps) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 1000, 9)",
                        (*key, *outcome, score, draw_metrics(number), score and DIGEST),
                    )
                    db.execute("INSERT INTO timelines VALUES (?, ?, ?, ?, ?)", (*key, json.dumps(activities)))
                    append_event(
                        db, start, "work_accepted", {"run": RUN, "round": number, "phase": phase, "site": site}
                    )
                db.execute("INSERT INTO traffic VALUES (?, ?, ?, 4400000, 4400000)", (RUN, number, site))
        reports = [(RUN, site, num_rounds) for site in sites]
        db.executemany(
            "INSERT INTO privacy_reports VALUES (?, ?, ?, 7.99, 9e999, 1e-5, 1, 'example', NULL, NULL)", reports
        )


def measure_cpu(server: int, dashboard: int) -> list[float]:
    """Return the CPU seconds so far of the server, the dashboard and Chromium's processes."""
    totals = [0.0, 0.0, 0.0]
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.pid in (server, dashboard) or "chromium" in process.name():
                totals[{server: 0, dashboard: 1}.get(process.pid, 2)] += sum(process.cpu_times()[:4])
    return totals


def load_view(browser: Browser, federation: LocalFederation, view: str) -> list[float]:
    """Return the seconds until a view is drawn, followed by the CPU seconds that it took."""
    command = [*FOEDUS, "dashboard", "--json", "--operator", str(federation.operator)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process, closing(browser.new_context()) as context:
        try:
            page, pids = context.new_page(), (federation.processes["server"].pid, process.pid)
            page.add_init_script(TIME_DRAWING)
            link = json.loads(process.stdout.readline())["data"]["url"]
            route = view if view in ("runs", "sites", "audit") else f"runs/{RUN}/{view}"
            before = measure_cpu(*pids)
            page.goto(link.replace("#/runs?", f"#/{route}?"))
            seconds = page.evaluate("window.drawn")
            return [seconds, *(end - start for end, start in zip(measure_cpu(*pids), before, strict=True))]
        finally:
            process.terminate()


def main() -> None:
    """Run the benchmark and print the medians."""
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=1000)
    parser.add_argument("--sites", type=int, default=100)
    parser.add_argument("--repeats", type=int, default=3, help="loads per view")
    parser.add_argument("--views", nargs="+", choices=VIEWS, default=VIEWS)
    options = parser.parse_args()
    if (chromium := shutil.which("chromium")) is None:
        raise SystemExit("this benchmark needs chromium on PATH: run 'make chromium'")
    rows = []
    with tempfile.TemporaryDirectory() as folder, LocalFederation(Path(folder)) as federation:
        with closing(Store(ServerHome(Path(folder) / "server").database)) as store:
            write_run(store, options.rounds, options.sites)
        federation.start_server()
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=chromium, args=FLAGS)
            for view in options.views:
                loads = [load_view(browser, federation, view) for _ in range(options.repeats)]
                seconds, *cpu = map(statistics.median, zip(*loads, strict=True))
                rows.append(make_row(view, seconds, **dict(zip(list(COLUMNS)[1:], cpu, strict=True))))
    if options.json:
        machine = {"cpus": os.cpu_count(), "platform": platform.platform(), "load": os.getloadavg()[0]}
        print_json("dashboard", {"rounds": options.rounds, "sites": options.sites}, machine, rows)
    else:
        lines = [[row["name"], *(f"{row[key]:.2f}" for key in COLUMNS)] for row in rows]
        print(table(["View", *COLUMNS.values()], lines))


if __name__ == "__main__":
    main()
