"""Run a plan in a simulation, in a local federation or in a real one."""

import argparse
import logging
import tomllib
from pathlib import Path

import foedus
from task import make_task

HERE = Path(__file__).parent
SITES = {"north": {"site": 0}, "south": {"site": 1}, "east": {"site": 2}, "west": {"site": 3}}
SHOWN_METRICS = ("accuracy", "auc", "dice", "loss")


def make_site_tasks():
    return {name: make_task(**arguments) for name, arguments in SITES.items()}


def is_private(plan):
    return tomllib.loads(Path(plan).read_text(encoding="utf-8-sig")).get("privacy") != "none"


def print_round(number, metrics):
    if metrics:
        values = ", ".join(f"{name} {value:.3f}" for name, value in sorted(metrics.items()) if name in SHOWN_METRICS)
        print(f"round {number}: {values}", flush=True)


def simulate(plan):
    history = foedus.simulate(make_site_tasks(), plan)
    verdict = history.verdict
    print(f"{verdict.label}: {verdict.result}", *verdict.missing_defences.values(), sep="\n")
    for result in history.reported.rounds:  # with the noise that real sites add
        print_round(result.number, result.metrics)
    if history.privacy:
        print(history.reported.privacy)
    if history.reported is not history:
        print("exact loss (only in a simulation):", *(f"{loss:.3f}" for _, loss in history.curve("loss")))


def train(client, plan, source=None):
    run = client.submit(plan, make_task(), source=source)
    print(f"run {run.id} uses secure aggregation mode {run.plan['protection']!r}", flush=True)
    for event in client.watch(run, trackers=[foedus.CsvTracker(HERE / "metrics.csv")]):
        if event.name == "round_evaluated":
            print_round(event.round, event.metrics)
        elif event.name in ("run_waiting", "round_failed", "work_refused"):
            print(event.site, event.detail, flush=True)
    finished = client.wait(run)  # raises an error if the run failed
    for notice in finished.notices:
        if notice.level == "warning":
            print("warning:", notice.text)
    print(finished.verdict.result, *finished.verdict.missing_defences.values(), sep="\n")
    if finished.privacy:
        print(finished.privacy)
    path = HERE / "model.safetensors"
    if path.exists():  # keep the model of an earlier run
        path = HERE / f"model-{run.id}.safetensors"
    print("saved", client.fetch(run, path=path).path)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("where", choices=["simulation", "gain", "local", "federation"])
    parser.add_argument("--plan", default=HERE / "plan.toml", help="the plan file; plan.toml by default")
    parser.add_argument("--operator", help="folder with the operator's credentials, for a real federation")
    options = parser.parse_args()
    logging.basicConfig(format="%(levelname)s: %(message)s")
    if options.where == "simulation":
        simulate(options.plan)
    elif options.where == "gain":
        foedus.simulate_gain(make_site_tasks(), options.plan, epsilons=[2, 8], plot=HERE / "gain.html")
    elif options.where == "local":
        policy = {} if is_private(options.plan) else {"max_epsilon": "none"}  # a real site must agree to this too
        with foedus.local_federation(make_site_tasks(), policy=policy) as federation:
            train(federation.client, options.plan)
    else:
        train(foedus.connect(options.operator), options.plan, foedus.pack_source(f"{HERE}/task.py:make_task"))
