"""The hospitals demo: four hospitals and an attacker in separate processes, with the default plan and policy."""

from __future__ import annotations

import asyncio
import json
import textwrap
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from ...core import configuration
from ...core.files import write
from ...core.overwrite import add_checksum
from ...plan import Plan
from ...planning.rule_choice import choose_rule
from ...simulations.local import LocalFederation
from ...simulations.simulation import simulate
from ..display import RunDisplay, open_demo_folder, watch
from ..heart import attacker
from ..heart.baseline import Quality, evaluate_model, heart_plan, train_baselines
from ..heart.data import HOSPITALS
from ..heart.federation import ATTACKER, read_outcome, start_sites
from ..heart.result import summarise_result
from ..heart.scaling import expected_scaling
from ..heart.task import initial_model, task_for
from .comparison import WIDTH, Comparison

if TYPE_CHECKING:
    from ..dashboard import DemoDashboard

ATTACK = "informed"
SPLIT = 0
INTRODUCTION = (
    "Four hospitals train a heart disease model on real patient records with DP-SGD. A fifth site, which has a copy of "
    "their data, sends steps that raise the loss. A committee of sites computes a robust rule by secure "
    "aggregation."
)


def run(*, report: Path, keep: Path | None, json_file: Path | None, dashboard: DemoDashboard | None = None) -> None:
    """Run the demo, print the comparison and write the report. The arguments are the command's options.

    Raises:
        ConfigError: ``keep`` already exists, or an output cannot be written where it should go.
        RoundFailed: The run did not finish.
    """
    console, start = Console(stderr=True, highlight=False), time.monotonic()
    plan = configuration.validate(Plan, _read_plan(), "the demo's plan")
    with ExitStack() as stack:
        folder = stack.enter_context(open_demo_folder(keep, "foedus-hospitals-"))
        console.print(textwrap.fill(INTRODUCTION, WIDTH), soft_wrap=True)
        federation = stack.enter_context(LocalFederation(folder, name="hospitals", approves=True))
        with console.status("starting a server and five sites"):
            sites = start_sites(federation, plan, ATTACK, SPLIT)
        id = federation.submit(plan, initial_model(expected_scaling(), plan.seed))
        if dashboard:
            dashboard.show(federation, id)
        asyncio.run(watch(federation.operator, id, RunDisplay(plan.rounds, sites, "site"), console))
        outcome = read_outcome(federation, plan, id, SPLIT)
        if dashboard:
            dashboard.keep_running(stack)
    with console.status("training the models to compare with"):
        baselines, undefended = train_baselines(SPLIT, heart_plan(), federated=True), _simulate_undefended_mean()
    comparison = Comparison(outcome, undefended, baselines)
    for path in (report, *([keep / "report.html"] if keep else [])):
        write(path, add_checksum(comparison.render_report(INTRODUCTION)))
    print(f"\n{comparison.format_text()}\n\nReport: {report.resolve()}")
    if json_file:
        result = summarise_result(choose_rule(plan).plan, ATTACK, outcome, baselines, time.monotonic() - start) | {
            "undefended_accuracy": undefended.accuracy,
            "undefended_auc": undefended.auc,
            "report": str(report.resolve()),
        }
        write(json_file, json.dumps(result, indent=2) + "\n")


def _read_plan() -> dict[str, Any]:
    return configuration.read_toml(Path(__file__).with_name("plan.toml"))


def _simulate_undefended_mean() -> Quality:
    """Simulate the same training and attack in this process, with the mean in place of the robust rule."""
    tasks: dict[str, Any] = {hospital: task_for(hospital=hospital, split=SPLIT) for hospital in HOSPITALS}
    tasks[ATTACKER] = attacker.task_for(attack=ATTACK, split=SPLIT)
    plan = _read_plan() | {"aggregator": "mean"}
    return evaluate_model(simulate(tasks, plan, model=initial_model(expected_scaling(), 0)).model, SPLIT)
