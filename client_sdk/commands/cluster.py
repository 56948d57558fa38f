"""``foedus site plan`` and ``foedus site profile``: how a task had better train here, and how it does.

``foedus site cluster-agent``: what runs on a site's other machines.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.output import emit, json_option
from .options import home_option

if TYPE_CHECKING:
    from ..cluster.jobs.site_task import SiteTask

batch_option = click.option("--batch-size", type=click.IntRange(min=1), default=32, show_default=True)
optimizer_option = click.option(
    "--optimizer", type=click.Choice(["sgd", "adam", "adamw"]), default="adamw", show_default=True
)


@click.command()
@click.argument("task")
@batch_option
@optimizer_option
@click.option("--processes", type=click.IntRange(min=1), help="How many could train on each machine.")
@home_option
@json_option
def plan(task: str, batch_size: int, optimizer: str, processes: int | None, home: Path, as_json: bool) -> None:
    """Measure TASK on this site's devices and links, and say which layout trains it fastest.

    Give the batch size and the optimizer of the plans that you expect. With layout = "auto" a task trains as this says.
    """
    from ...plan import LocalTraining
    from ..cluster.jobs.auto_layout import choose_layout
    from ..cluster.planner.explain import (
        accumulation_steps,
        describe,
        explain_choice,
        plan_data,
        plan_table,
        precision_advice,
    )

    found = _task(home, task, processes)
    training = LocalTraining.model_validate({"steps": 1, "batch_size": batch_size, "optimizer": optimizer})
    chosen = choose_layout(found, training, fresh=True)
    best = chosen.plan.chosen.candidate
    before_a_step = accumulation_steps(best, batch_size)
    lines = [
        plan_table(chosen.plan, chosen.hardware),
        "",
        explain_choice(chosen.plan, chosen.hardware),
        f"Best: {describe(best)}, at most {before_a_step} of them before each step. "
        f"In site.toml, under [tasks.{task}]:",
        f"    layout = {_toml(chosen.layout.model_dump())}",
        "and under [cluster]:",
        f"    micro_batch_size = {chosen.settings.micro_batch_size}",
        *(["    recompute = true"] if chosen.settings.recompute else []),
        *([precision_advice(chosen.half_speedup)] if chosen.settings.precision == "as-built" else []),
    ]
    more = {"accumulated": before_a_step, "half_speedup": chosen.half_speedup}
    emit(plan_data(chosen.plan, chosen.hardware) | more, "\n".join(lines), as_json=as_json)


@click.command()
@click.argument("task")
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), default=Path("timeline"))
@click.option("--steps", type=click.IntRange(min=1), default=3, show_default=True, help="How many to record.")
@batch_option
@optimizer_option
@home_option
@json_option
def profile(task: str, folder: Path, steps: int, batch_size: int, optimizer: str, home: Path, as_json: bool) -> None:
    """Record a timeline of some steps of TASK in its layout, and write it to FOLDER.

    A file for each rank of this machine and one of all: open them in chrome://tracing or ui.perfetto.dev.
    """
    from ...plan import LocalTraining
    from ..cluster.jobs.profiling import record_traces

    found = _task(home, task, None)
    training = LocalTraining.model_validate({"steps": steps, "batch_size": batch_size, "optimizer": optimizer})
    written = record_traces(found, training, folder)
    emit({"files": [str(path) for path in written]}, "\n".join(map(str, written)), as_json=as_json)


def _task(home: Path, name: str, processes: int | None) -> SiteTask:
    from ...core.configuration import load
    from ...errors import ConfigError
    from ..cluster.jobs.site_task import SiteTask
    from ..config import SiteConfig
    from ..home import SiteHome
    from ..task_source import code_sha256

    place = SiteHome(home)
    config = load(SiteConfig, place.config)
    entry = config.tasks.get(name)
    if entry is None:
        known = ", ".join(config.tasks) or "none"
        raise ConfigError(f"there is no task {name!r} in {place.config}", hint=f"tasks there: {known}")
    settings = config.cluster
    if processes is not None:
        settings = settings.model_copy(update={"processes_per_machine": processes})
    return SiteTask(
        name=name,
        entry=entry,
        code_sha256=code_sha256(entry.entry, home),
        base_folder=home,
        folder=place.cluster,
        settings=settings,
    )


def _toml(layout: dict[str, int | bool]) -> str:
    axes = [f"{name} = {str(value).lower()}" for name, value in layout.items() if value not in (1, False)]
    return f"{{ {', '.join(axes) or 'dp = 1'} }}"


@click.command("cluster-agent")
@click.argument("address", required=False)
@click.option("--processes", type=click.IntRange(min=1), help="How many ranks may run here; default: one for each GPU.")
@home_option
@click.option("--log-format", type=click.Choice(["auto", "text", "json"]), default="auto")
def cluster_agent(address: str | None, processes: int | None, home: Path, log_format: Any) -> None:
    """Lend this machine to the site's client at ADDRESS (HOST:PORT), job after job, until SIGTERM.

    Under Slurm, Kubernetes or Ray, ADDRESS is read from the environment. The home needs no key and no certificate, but
    a site.toml with the same tasks as the client's.
    """
    import os
    import signal
    import threading

    from ...core import logs
    from ...core.configuration import load
    from ...errors import ConfigError
    from ..cluster.elastic.machine import SiteMachine, default_processes
    from ..cluster.elastic.scheduler import detect_allocation
    from ..config import SiteConfig
    from ..home import SiteHome

    place = SiteHome(home)
    logs.configure(load(SiteConfig, place.config).log_level, format=log_format)
    found = detect_allocation(os.environ)
    address = address or (found.address if found else None)
    if address is None:
        raise ConfigError("no scheduler says where the client is", hint="give its cluster.address as HOST:PORT")
    leaving = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: leaving.set())
    count = processes or (found.processes if found else None) or default_processes()
    SiteMachine(address, place, count, leaving.is_set).serve()
