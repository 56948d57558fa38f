"""Sites with the task in ``tests/faults/troubled.py``, and the updates expected of them."""

from pathlib import Path

import numpy as np
from foedus.client_sdk.tasks.entry import load_task
from foedus.plan import LocalTraining
from plain_runs import plain_plan

TROUBLED = Path(__file__).parents[1] / "faults" / "troubled.py"
SITES = {"a": (0.005, 10), "b": (-0.01, 200), "c": (0.02, 30), "d": (0.0025, 400), "e": (0.01, 50)}  # value, examples
TRAIN = "train"


def add(trial, site, *, size=4, settings="", start=True):
    value, examples = SITES[site]
    parameters = {"folder": str(trial.toy), "site": site, "value": value, "examples": examples, "size": size}
    home = trial.fed.add_site(site, f"{TROUBLED}:make", parameters)
    home.config.write_text(settings + home.config.read_text())
    if start:
        trial.fed.start_site(site)


def submit(trial, rounds, *, size=4, **fields):
    plan = plain_plan(name="toy", task="toy", rounds=rounds, training=LocalTraining(steps=1), **fields)
    task = load_task(f"{TROUBLED}:make", {"folder": "", "site": "", "value": 0, "size": size}, trial.folder)
    return trial.fed.submit(plan, task.initial(0))


def mean_update(sites):
    return np.average([SITES[site][0] for site in sites], weights=[SITES[site][1] for site in sites])


def told(trial, run, site):
    return [part for round in trial.fed.show(run).rounds for part in round.participations if part.site == site]


def troubled_pids(trial):
    """The workers that misbehaved, and the daemon that each started."""
    path = trial.toy / "pids"
    return [int(pid) for pid in path.read_text().split()] if path.exists() else []
