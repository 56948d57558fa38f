"""``foedus site approve``: review and allow changed task code."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.output import echo, emit, escape, json_option
from ...errors import ConfigError
from .options import home_option

if TYPE_CHECKING:
    from ..approval import Review


@click.command()
@click.argument("task", required=False)
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@click.option("--dry-run", is_flag=True, help="Show the changes and approve nothing.")
@home_option
@json_option
def approve(task: str | None, yes: bool, dry_run: bool, home: Path, as_json: bool) -> None:
    """Review and allow changed task code.

    Shows how the code of TASK differs from the approved version, without running it, and pins it in policy.toml once
    you confirm. A running site needs no restart. Without TASK, reviews every task that the policy lists.
    """
    from ...core.configuration import load
    from ..approval import approve_review, list_changed_tasks, review_tasks
    from ..config import SiteConfig
    from ..home import SiteHome

    site_home = SiteHome(home)
    entries = load(SiteConfig, site_home.config).tasks
    if task is not None and task not in entries:
        raise ConfigError(f"{site_home.config} has no task {task!r}", hint=f"its tasks: {', '.join(entries) or 'none'}")
    reviews = review_tasks(site_home, entries, task)
    results, lines = [], []
    for review in reviews:
        if not review.allowed and not (as_json and (yes or dry_run)):
            echo(_format_review(review), err=as_json)
        approved = not review.allowed and not dry_run
        approved = approved and (yes or click.confirm(f"Allow this code for task {review.task}?", err=True))
        if approved:
            approve_review(site_home, review)
        results.append(_summarise(review, approved))
        outcome = "approved" if approved else "already allowed" if review.allowed else "not approved"
        lines.append(f"{review.task}: code {review.code.sha256[:12]}… is {outcome}")
        if approved and review.task in list_changed_tasks(site_home):
            echo(f"warning: the code of {review.task} changed again during the review; repeat this command", err=True)
    if task is None:
        unlisted = [name for name in entries if name not in {review.task for review in reviews}]
        lines += [f"{name}: not in the policy; to add it, run 'foedus site approve {name}'" for name in unlisted]
    if not dry_run and not all(result["allowed"] for result in results):
        echo("\n".join(lines), err=True)
        raise click.Abort
    emit({"tasks": results}, "\n".join(lines) or "no task is installed", as_json=as_json)


def _summarise(review: Review, approved: bool) -> dict[str, Any]:
    return {
        "task": review.task,
        "code_sha256": review.code.sha256,
        "previous_sha256": review.pin,
        "allowed": review.allowed or approved,
        "approved": approved,
        "compared": review.compared,
        "files": [asdict(change) for change in review.changes],
    }


def _format_review(review: Review) -> str:
    if review.compared:
        lines = [f"The code of task {review.task} has changed since it was approved:"]
    else:
        lines = [f"There is no copy of approved code for task {review.task}, so all of its files are shown:"]
    lines += [f"  {change.change:9}{change.name}" for change in review.changes]
    for change in review.changes:
        body = change.diff.replace("\r\n", "\n").split("\n")[:-1] or ["(empty, or a compiled module)"]
        lines += ["", f"--- approved/{change.name}", f"+++ current/{change.name}", *body]
    lines += ["", f"code_sha256: {review.pin or 'none'} -> {review.code.sha256}"]
    return "\n".join(escape(line.expandtabs(4)) for line in lines)
