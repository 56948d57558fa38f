"""Compare the CPU time of a site that has finished many studies with that of a new one.

    python benchmarks/growth.py --page docs/results/privacy.md

Two sites finish a study of 7 rounds. One of them is then given copies of that study's entries in its ledger and its
record of studies. With DP-SGD, each copy has its own noise and sampling rate. Both sites approve a second study, and
train it side by side. A round's time is that of the site's main process, without its task's processes.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
from foedus.client_sdk.config import LedgerSettings
from foedus.client_sdk.policy.ledger.balance import compute_spent
from foedus.client_sdk.policy.ledger.entries import Charge, Entry, format_entry, parse_entry
from foedus.client_sdk.policy.ledger.paid_records import add_paid, read_records
from foedus.client_sdk.policy.ledger.settings import SITE_DATASET, DatasetSettings
from foedus.client_sdk.policy.site_ledger import open_ledger
from foedus.client_sdk.storage.hash_chain import ChainedFile
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.studies.decisions import approve_study
from foedus.client_sdk.studies.history import History
from foedus.client_sdk.studies.record import StudyRecord
from foedus.client_sdk.tasks.entry import load_task
from foedus.core.files import disable_fsync
from foedus.privacy.events import Gaussian, PoissonSampledGaussian
from foedus.simulations.local import OPEN_POLICY, LocalFederation
from support.opt_outs import PLAIN_PLAN
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine

ARRAY_TASK = """
import foedus
import numpy as np

def make_task():
    return foedus.ArrayTask(
        name="growth",
        initial=lambda seed: {"w": np.zeros(16, "float32")},
        train=lambda arrays, job: ({"w": 0.99 * arrays["w"] + 0.01}, 50, {"loss": 1.0}),
        evaluate=lambda arrays: (20, {"loss": float(np.mean((arrays["w"] - 1) ** 2))}),
    )
"""
TORCH_TASK = """
import foedus
import torch

def make_task():
    features = torch.randn(600, 4, generator=torch.Generator().manual_seed(0))
    records = torch.utils.data.TensorDataset(features, (features.sum(1) > 0).long())
    train, test = foedus.split_records(records, [0.7, 0.3])
    return foedus.TorchTask(
        name="growth",
        model=lambda: torch.nn.Linear(4, 2),
        loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
        train_data=lambda: train,
        test_data=lambda: test,
    )
"""
SITES = ("new", "old")
PLAN = PLAIN_PLAN | {"task": "growth", "training": {"steps": 10, "batch_size": 32, "learning_rate": 0.1}}
PRIVACY = {"unit": "example", "target_epsilon": 2.0, "ignore_noise_limit": True}
BUDGET = 20.0
COPIED_ROUNDS, SKIPPED_ROUNDS = 7, 10
WAIT_SECONDS = 900.0


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--studies", type=int, default=1000, help="that the old site has finished")
    parser.add_argument("--rounds", type=int, default=30, help=f"that are timed, after {SKIPPED_ROUNDS} others")
    parser.add_argument("--modes", nargs="+", choices=["DP-SGD", "no DP"], default=["DP-SGD", "no DP"])
    parser.add_argument("--keep", type=Path, help="keep the homes and logs in this new folder")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"  # both sites share this machine
    rows, cells = [], []
    with tempfile.TemporaryDirectory(prefix="foedus-growth-") as folder:
        for mode in options.modes:
            for name, (new, old) in measure(options, (options.keep or Path(folder)) / mode, mode).items():
                rows.append(make_row(f"{name}, {mode}", old, new))
                cells.append([f"{name}, {mode}", f"{new:.3g} s", f"{old:.3g} s", f"{old / new:.1f}"])
                print(*cells[-1], sep="  ", file=sys.stderr, flush=True)
    publish(options, "growth", table(["CPU time", "New site", f"After {options.studies:,} studies", "Ratio"], cells))
    if options.json:
        print_json("growth", vars(options), machine(), rows)


def measure(options: argparse.Namespace, folder: Path, mode: str) -> dict[str, list[float]]:
    """Return the seconds of each operation at both sites."""
    folder.mkdir(parents=True)
    (folder / "task.py").write_text(TORCH_TASK if mode == "DP-SGD" else ARRAY_TASK)
    entry, plan, policy = f"{folder}/task.py:make_task", dict(PLAN), {**OPEN_POLICY, "approve_studies": True}
    if mode == "DP-SGD":
        plan["privacy"], policy["max_epsilon"] = PRIVACY, BUDGET
    task = load_task(entry, {}, folder)
    with LocalFederation(folder) as federation:
        federation.start_server()
        homes = [federation.add_site(name, entry, policy=policy) for name in SITES]

        def time_both(*arguments: str) -> list[float]:
            return [time_command(home, *arguments) for home in homes]

        for name in SITES:
            federation.start_site(name)
        while sum(site.connected for site in federation.client.sites()) < len(SITES):
            time.sleep(0.2)
        first = submit(federation, homes, plan | {"name": "first", "rounds": COPIED_ROUNDS}, task)
        for home in homes:
            approve_study(home, first, wait_for_study(home, first).subject.sha256, accept_exposure=True)
        for home in homes:
            wait_for_study(home, first, has_ended=True)
        copy_study(homes[1], first, options.studies - 1)
        print(f"{mode}: composing all studies took {time_totals(homes[1]):.1f} s", file=sys.stderr, flush=True)
        seconds, rounds = {}, SKIPPED_ROUNDS + options.rounds
        # Further rounds follow, because the last one also stores the model.
        run = submit(federation, homes, plan | {"name": "second", "rounds": rounds + 2}, task)
        seconds["`site studies show`"] = time_both("site", "studies", "show", run)
        seconds["`site studies approve`"] = time_both("site", "studies", "approve", run)
        before, after = (sample_round(federation, run, number) for number in (SKIPPED_ROUNDS, rounds))
        seconds["A round"] = [(after[site] - before[site]) / (after["round"] - before["round"]) for site in SITES]
        federation.wait(run, seconds=WAIT_SECONDS)
        wait_for_study(homes[1], run, has_ended=True)
        seconds["`site status`"] = time_both("site", "status")
    for listing in ("site studies", "ledger show", "ledger verify"):
        seconds[f"`{listing}`"] = time_both(*listing.split())
    return seconds


def submit(federation: LocalFederation, homes: list[SiteHome], plan: dict[str, Any], task: Any) -> str:
    """Submit a run, and return its ID once all sites have recorded it."""
    run = federation.client.submit(plan | {"cohort": {"minimum": len(homes)}}, task).id
    for home in homes:
        wait_for_study(home, run)
    return run


def wait_for_study(home: SiteHome, run: str, *, has_ended: bool = False) -> History:
    """Return a run's study once a site has recorded it, or its end."""
    record, deadline = StudyRecord(home), time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with record.read() as histories:
            history = histories.by_run.get(run)
        if history is not None and (history.is_done or not has_ended):
            return history
        time.sleep(0.2)
    raise SystemExit(f"{home.path.name} has not recorded run {run}")


def time_totals(home: SiteHome) -> float:
    """Return the CPU seconds to compose all studies. A real site does that one at a time, and after an upgrade."""
    started = time.process_time()
    compute_spent(open_ledger(home, LedgerSettings()).chain.entries().list_totals(SITE_DATASET), DatasetSettings())
    return time.process_time() - started


def sample_round(federation: LocalFederation, run: str, number: int) -> dict[str, float]:
    """Wait for a round, and return the rounds done and each site's CPU seconds so far."""
    shown = federation.wait(run, lambda shown: shown.round >= number, WAIT_SECONDS)
    seconds = {name: sum(psutil.Process(federation.processes[name].pid).cpu_times()[:2]) for name in SITES}
    return {"round": shown.round, **seconds}


def time_command(home: SiteHome, *arguments: str) -> float:
    """Return the CPU seconds of a command, which is answered with yes."""
    command, before = [sys.executable, "-m", "foedus", *arguments, "--home", str(home.path)], os.times()
    done = subprocess.run(command, input="y\n", capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}: {done.stderr}")
    return sum(os.times()[2:4]) - sum(before[2:4])


def copy_study(home: SiteHome, run: str, count: int) -> None:
    """Append copies of a run's entries to a site's ledger and to its record of studies."""
    chain, record = open_ledger(home, LedgerSettings()).chain, ChainedFile(home.studies, bytes, "")
    with disable_fsync(), chain.held() as entries, record.lock():
        texts, notes = list(map(format_entry, entries)), [text for text in record.entries if run.encode() in text]
        paid = next(chain.path.parent.glob("members/paid/*"), None)
        for number in range(count):
            draw = random.Random(number)
            copy, rate = draw.randbytes(6).hex(), draw.uniform(0.02, 0.2)
            chain.extend([vary_noise(parse_entry(text.replace(run, copy)), rate) for text in texts])
            for text in notes:
                record.append(text.replace(run.encode(), copy.encode()))
            if paid is not None:
                add_paid(chain.path.parent, replace(entries.get_use(0), run=copy), read_records(paid))


def vary_noise(entry: Entry, rate: float) -> Entry:
    """Return an entry with one epoch at this sampling rate. A whole study then costs about ε = 0.15."""
    if not isinstance(entry, Charge):
        return entry
    steps, events = round(1 / rate), entry.use.events
    noise = 22 * rate * math.sqrt(COPIED_ROUNDS * steps)
    if isinstance(events[0], PoissonSampledGaussian):
        events = (PoissonSampledGaussian(noise_multiplier=noise, sampling_probability=rate, steps=steps),)
    elif isinstance(events[0], Gaussian):
        events = (Gaussian(noise_multiplier=50 + noise),)
    return replace(entry, use=replace(entry.use, events=events))


if __name__ == "__main__":
    main()
