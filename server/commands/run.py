"""``foedus run``: submission, monitoring and control of training runs."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import click

from ...core.output import echo, emit, format_time, json_option, table
from ...errors import ConnectionFailed, RoundFailed
from ..monitoring.refusals import RefusalFilter
from .run_format import (
    describe_event,
    describe_notices,
    describe_run,
    format_event,
    format_notice,
    format_run,
    summarise_run,
)
from .server import ask_server, operator_option


@click.group()
def run() -> None:
    """Submit and follow training runs (operators).

    \b
    foedus run submit plan.toml --model initial.safetensors --watch
    foedus run ls
    foedus run show 3fa9
    foedus run fetch 3fa9 best model.safetensors
    """


@run.command()
@click.argument("plan", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--model", type=click.Path(path_type=Path, dir_okay=False), help="Initial model. Overrides model in the plan."
)
@click.option("--watch", "watching", is_flag=True, help="Follow the run until it ends.")
@operator_option
@json_option
def submit(plan: Path, model: Path | None, watching: bool, operator: Path, as_json: bool) -> None:
    """Validate PLAN, upload its initial model and start the run."""
    from ...core.configuration import load
    from ...plan import Plan
    from ..operator import read_plan
    from ..operator import submit as send

    checked, initial = (load(Plan, plan), model) if model else read_plan(plan)
    created = ask_server(operator, lambda stub: send(stub, checked, initial))
    if not watching:
        text = f"run {created.id} ({created.name}) is {created.state}"
        _emit_with_notices(summarise_run(created), text, created.notices, as_json)
        return
    echo(f"run {created.id} ({created.name})", err=True)
    _follow(operator, created.id, as_json)


@run.command("ls")
@operator_option
@json_option
def ls(operator: Path, as_json: bool) -> None:
    """List all runs, oldest first."""
    from ...protos.v1 import operations_pb2

    reply = ask_server(operator, lambda stub: stub.ListRuns(operations_pb2.ListRunsRequest()))
    rows = [(r.id, r.name, r.state, r.round, format_time(r.created_unix_seconds), r.reason) for r in reply.runs]
    emit(
        [summarise_run(r) for r in reply.runs],
        table(("ID", "NAME", "STATE", "ROUNDS", "CREATED", "REASON"), rows),
        as_json=as_json,
    )


@run.command()
@click.argument("id")
@operator_option
@json_option
def show(id: str, operator: Path, as_json: bool) -> None:
    """Show a run's rounds, metrics and excluded sites."""
    result = _fetch_run(operator, id)
    emit(describe_run(result), format_run(result), as_json=as_json)


@run.command()
@click.argument("id")
@operator_option
@json_option
def watch(id: str, operator: Path, as_json: bool) -> None:
    """Follow a run until it ends.

    Exits with 0 if the run finished. With --json, prints one object per line.
    """
    _follow(operator, id, as_json)


def _add_action_command(action: str, text: str) -> None:
    @run.command(action, help=text)
    @click.argument("id")
    @click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
    @operator_option
    @json_option
    def command(id: str, yes: bool, operator: Path, as_json: bool) -> None:
        from ...protos.v1 import operations_pb2

        if action == "stop" and not yes:
            click.confirm(f"run {id} will end permanently, keeping its last model. Stop it?", abort=True, err=True)
        request = operations_pb2.ChangeRunRequest(run=id, action=action)
        changed = ask_server(operator, lambda stub: stub.ChangeRun(request))
        emit(summarise_run(changed), f"run {changed.id} is {changed.state}", as_json=as_json)


_add_action_command("pause", "Pause a run. Work in progress at the sites is still accepted.")
_add_action_command("resume", "Resume a paused run.")
_add_action_command("stop", "Stop a run permanently and keep its last model.")


@run.command()
@click.argument("id")
@click.argument("which", type=click.Choice(["last", "best", "initial"]), default="last")
@click.argument("path", type=click.Path(path_type=Path, dir_okay=False), default=Path("model.safetensors"))
@operator_option
@json_option
def fetch(id: str, which: str, path: Path, operator: Path, as_json: bool) -> None:
    """Download a run's last, best or initial model (safetensors)."""
    from ...protos.v1 import operations_pb2
    from ..operator import fetch as download

    async def fetch_with_run(stub: Any) -> tuple[Any, str]:
        return await stub.ShowRun(operations_pb2.RunRequest(run=id)), await download(stub, id, which, path)

    result, sha256 = ask_server(operator, fetch_with_run)
    notices = [notice for notice in result.notices if which == "best" and notice.code.startswith("metric_")]
    _emit_with_notices({"path": str(path), "sha256": sha256}, f"{path}: {which} model {sha256}", notices, as_json)


@run.command()
@click.argument("id")
@click.argument("path", type=click.Path(path_type=Path, dir_okay=False), default=Path("report.html"))
@operator_option
def report(id: str, path: Path, operator: Path) -> None:
    """Write a self-contained HTML report of a run."""
    from ...core.files import write
    from .report import render

    write(path, render(describe_run(_fetch_run(operator, id))))
    echo(str(path))


def _emit_with_notices(data: dict[str, Any], text: str, notices: Iterable[Any], as_json: bool) -> None:
    described = describe_notices(notices)
    emit(data | {"notices": described}, text, as_json=as_json)
    if not as_json:
        for notice in described:
            echo(format_notice(notice), err=True)


def _fetch_run(operator: Path, id: str) -> Any:
    from ..operator import show as show_run

    return ask_server(operator, lambda stub: show_run(stub, id))


def _follow(operator: Path, id: str, as_json: bool) -> None:
    from ...protos.v1 import operations_pb2

    async def print_events(stub: Any) -> Any:
        last = None
        shown: set[str] = set()
        refusals = RefusalFilter()
        async for event in stub.WatchRun(operations_pb2.RunRequest(run=id)):
            last = event.run
            notices = describe_notices(notice for notice in last.notices if notice.code not in shown)
            shown.update(notice.code for notice in last.notices)
            if as_json:
                echo(json.dumps(describe_event(event) | {"notices": notices}))
                continue
            detail = refusals.shorten(event.name, event.site, event.detail)
            if event.name != "notice_recorded" and detail is not None:
                event.detail = detail
                echo(format_event(event))
            for notice in notices:
                echo(format_notice(notice))
        return last

    last = ask_server(operator, print_events)
    if last.state in ("failed", "stopped"):
        raise RoundFailed(f"run {last.id} {last.state}: {last.reason}")
    if last.state != "finished":
        raise ConnectionFailed(
            f"the server ended the watch while run {last.id} was {last.state}",
            hint=f"once the server has restarted, run 'foedus run watch {last.id}'",
        )
