"""The Shakespeare federation, live: four sites, each training its role on another layout of processes."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

from rich.console import Console

from ...client_sdk.cluster_settings import ParallelLayout
from ...core.configuration import load
from ...core.files import write
from ...core.output import table
from ...modelfile import ModelFile
from ...plan import Plan
from ...simulations.local import LocalFederation
from ..display import RunDisplay, open_demo_folder, watch
from .task import DROPOUT, task_for
from .text import ROLES

ENTRY = "foedus.examples.shakespeare.task:task_for"
LAYOUTS = {
    "hamlet": ParallelLayout(),
    "iago": ParallelLayout(dp=2),
    "rosalind": ParallelLayout(tp=2),
    "macbeth": ParallelLayout(pp=2),
}
NAMES = {role: role.capitalize() for role in ROLES}
# What goes through the model at once is the same at every site, so that their layouts change nothing else.
MICRO_BATCH_SIZE = 4


def run(*, rounds: int | None, keep: Path | None, json_file: Path | None, dropped: float = DROPOUT) -> None:
    """Train, measure, print; write the result as JSON if asked to. ``dropped``: the share of values that dropout drops.

    Raises:
        ConfigError: ``keep`` exists already.
        RoundFailed: the run did not finish.
    """
    console, begun = Console(stderr=True), time.monotonic()
    plan = shakespeare_plan(rounds)
    plan = plan.model_copy(update={"evaluation": plan.evaluation.model_copy(update={"protection": "masks"})})
    with open_demo_folder(keep, "foedus-shakespeare-") as folder, LocalFederation(folder, name="players") as federation:
        with console.status("starting a server and four sites"):
            federation.start_server()
            for role in ROLES:
                cluster = {"micro_batch_size": MICRO_BATCH_SIZE}
                parameters = {"role": role, "dropped": dropped}
                federation.add_site(role, ENTRY, parameters, layout=LAYOUTS[role], cluster=cluster)
                federation.start_site(role)
            federation.sign_roster()
        id = federation.submit(plan, task_for(role=ROLES[0]).initial(plan.seed))
        finished = asyncio.run(watch(federation.operator, id, RunDisplay(plan.rounds, NAMES, "role"), console))
        path = folder / "model.safetensors"
        sha256 = federation.fetch(id, "last", path)
        model = ModelFile.open(path).read()
    before, after = (
        {role: task.evaluate(measured).metrics["bits_per_character"] for role, task in _tasks().items()}
        for measured in (task_for(role=ROLES[0]).initial(plan.seed), model)
    )
    lines = [(NAMES[role], _shown(LAYOUTS[role]), f"{before[role]:.3f}", f"{after[role]:.3f}") for role in ROLES]
    print("bits per character of what each role says in the end\n")
    print(table(("role", "trained on", "before", "after"), lines))
    if json_file:
        result: dict[str, Any] = {
            "rounds": finished.round,
            "bits_per_character": after,
            "bits_per_character_before": before,
            "layouts": {role: layout.model_dump() for role, layout in LAYOUTS.items()},
            "model_sha256": sha256,
            "seconds": round(time.monotonic() - begun, 2),
        }
        write(json_file, json.dumps(result, indent=2) + "\n")


def shakespeare_plan(rounds: int | None = None) -> Plan:
    """The example's plan, with so many rounds."""
    plan = load(Plan, Path(__file__).with_name("plan.toml"))
    return plan.model_copy(update={"rounds": rounds or plan.rounds})


def _tasks() -> dict[str, Any]:
    return {role: task_for(role=role) for role in ROLES}


def _shown(layout: ParallelLayout) -> str:
    ways = {"dp": "data parallel", "tp": "tensor parallel", "pp": "pipeline"}
    used = [f"{getattr(layout, axis)} processes, {name}" for axis, name in ways.items() if getattr(layout, axis) > 1]
    return "; ".join(used) or "one process"
