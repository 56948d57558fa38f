"""The Shakespeare demo: four sites, each with a different parallel layout."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from ...client_sdk.config.cluster import ParallelLayout
from ...core.configuration import load, validate
from ...core.files import write
from ...core.output import table
from ...models.modelfile import ModelFile
from ...plan import Plan
from ...simulations.local import OPEN_POLICY, LocalFederation
from ..display import RunDisplay, open_demo_folder, watch
from .task import DROPOUT, task_for
from .text import ROLES

if TYPE_CHECKING:
    from ..dashboard import DemoDashboard

ENTRY = "foedus.examples.shakespeare.task:task_for"
LAYOUTS = {
    "hamlet": ParallelLayout(),
    "iago": ParallelLayout(dp=2),
    "rosalind": ParallelLayout(tp=2),
    "macbeth": ParallelLayout(pp=2),
}
NAMES = {role: role.capitalize() for role in ROLES}
# All sites use the same micro-batch size, so that they differ only in their layout.
MICRO_BATCH_SIZE = 4


def run(
    *,
    rounds: int | None,
    keep: Path | None,
    json_file: Path | None,
    dropped: float = DROPOUT,
    dashboard: DemoDashboard | None = None,
) -> None:
    """Run the demo and print the test results. ``dropped`` is the dropout probability.

    Raises:
        ConfigError: ``keep`` already exists.
        RoundFailed: The run did not finish.
    """
    console, start = Console(stderr=True), time.monotonic()
    plan = shakespeare_plan(rounds)
    pooled = plan.evaluation.model_copy(update={"protection": "masks"})
    plan = validate(
        Plan, plan.model_copy(update={"evaluation": pooled}).model_dump() | {"protection": "auto"}, "the plan"
    )
    with ExitStack() as stack:
        folder = stack.enter_context(open_demo_folder(keep, "foedus-shakespeare-"))
        federation = stack.enter_context(LocalFederation(folder, name="players", policy=OPEN_POLICY))  # public text
        with console.status("starting a server and four sites"):
            federation.start_server()
            for role in ROLES:
                cluster = {"micro_batch_size": MICRO_BATCH_SIZE}
                parameters = {"role": role, "dropped": dropped}
                federation.add_site(role, ENTRY, parameters, layout=LAYOUTS[role], cluster=cluster)
                federation.start_site(role)
            federation.sign_roster()
        console.print(
            f'Protection: "{plan.protection}". The server sees only the sum of the updates and of the metrics.'
        )
        id = federation.submit(plan, task_for(role=ROLES[0]).initial(plan.seed))
        if dashboard:
            dashboard.show(federation, id)
        finished = asyncio.run(watch(federation.operator, id, RunDisplay(plan.rounds, NAMES, "role"), console))
        path = folder / "model.safetensors"
        sha256 = federation.fetch(id, "last", path)
        model = ModelFile.open(path).read()
        if dashboard:
            dashboard.keep_running(stack)
    before, after = (
        {role: task_for(role=role).evaluate(candidate).metrics["bits_per_character"] for role in ROLES}
        for candidate in (task_for(role=ROLES[0]).initial(plan.seed), model)
    )
    lines = [
        (NAMES[role], _describe_layout(LAYOUTS[role]), f"{before[role]:.3f}", f"{after[role]:.3f}") for role in ROLES
    ]
    print("bits per character on each role's held-out text\n")
    print(table(("role", "trained on", "before", "after"), lines))
    if json_file:
        result: dict[str, Any] = {
            "rounds": finished.round,
            "protection": plan.protection,
            "bits_per_character": after,
            "bits_per_character_before": before,
            "layouts": {role: layout.model_dump() for role, layout in LAYOUTS.items()},
            "model_sha256": sha256,
            "seconds": round(time.monotonic() - start, 2),
        }
        write(json_file, json.dumps(result, indent=2) + "\n")


def shakespeare_plan(rounds: int | None = None) -> Plan:
    """Load the example's plan, optionally overriding the number of rounds."""
    plan = load(Plan, Path(__file__).with_name("plan.toml"))
    return plan.model_copy(update={"rounds": rounds or plan.rounds})


def _describe_layout(layout: ParallelLayout) -> str:
    labels = {"dp": "data parallel", "tp": "tensor parallel", "pp": "pipeline"}
    used = [f"{getattr(layout, axis)} processes, {name}" for axis, name in labels.items() if getattr(layout, axis) > 1]
    return "; ".join(used) or "one process"
