"""``foedus site``: commands for a site's administrator."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.clock import SystemClock
from ...core.output import echo, emit, escape, format_time, json_option, print_warning
from ...errors import EXIT_FAILED, ConfigError
from .approve import approve
from .attestation import attestation
from .cluster import cluster_agent, plan, profile
from .data import data as data_group
from .data import summarise_tables
from .options import home_option, profile_option
from .pages import dashboard, report
from .results import model, predict
from .studies import studies

if TYPE_CHECKING:
    from ..home import SiteHome

CHECK_LABELS = {"secure sums": "signing keys"}  # the names in ``doctor --json`` are a stable interface


@click.group()
def site() -> None:
    """Join a federation and take part in its runs.

    \b
    foedus site join INVITATION --task training.py:task
    foedus site doctor
    foedus site up
    """


site.add_command(approve)
site.add_command(attestation)
site.add_command(cluster_agent)
site.add_command(dashboard)
site.add_command(data_group)
site.add_command(model)
site.add_command(plan)
site.add_command(predict)
site.add_command(profile)
site.add_command(report)
site.add_command(studies)


@site.command()
@click.argument("invitation")
@click.option("--task", "entries", multiple=True, help="A task to install and allow: FILE.py:NAME or MODULE:NAME.")
@click.option("--with", "parameters", multiple=True, help="KEY=VALUE argument for the task's factory function.")
@click.option("--split-worker", is_flag=True, help="Run the upper layers of each --task for other sites, without data.")
@click.option("--approve-studies", is_flag=True, help="Make each run and query wait for 'foedus site studies approve'.")
@profile_option
@home_option
def join(
    invitation: str,
    entries: tuple[str, ...],
    parameters: tuple[str, ...],
    split_worker: bool,
    approve_studies: bool,
    profile: str | None,
    home: Path,
) -> None:
    """Join a federation with an invitation.

    INVITATION is the invitation text or a file that contains it. The site generates its keys locally and requests a
    certificate. The new policy.toml allows each --task, pinned to its current code. Omit --task to register
    a table with 'foedus site data add' instead, or to serve only on the committee.
    """
    from ...core.configuration import load, validate
    from ...protos.invitation import read_invitation
    from ..analytics.consent import require_approval, select_profile
    from ..approval import keep_joined_code
    from ..config import TaskEntry
    from ..enrolment import join as enrol
    from ..enrolment import mark_split_worker
    from ..home import SiteHome
    from ..policy import Policy
    from ..policy.profiles import describe_profile
    from ..source.snapshot import read_code
    from ..task_source import load_task

    if split_worker and not entries:
        raise click.UsageError("a split worker needs the --task whose layers it runs")
    invited = read_invitation(invitation)
    values = dict(map(parse_parameter, parameters))
    tasks: dict[str, TaskEntry] = {}
    for entry in entries:
        task = validate(TaskEntry, {"entry": _resolve_entry(entry), "parameters": values}, "--task")
        tasks[load_task(task.entry, values, home).name] = task
    codes = {name: read_code(task.entry, home) for name, task in tasks.items()}
    is_new = not SiteHome(home).policy.exists()
    identity = asyncio.run(
        enrol(
            invited,
            SiteHome(home),
            clock=SystemClock(),
            tasks=tasks,
            pending=lambda key: _print_pending(invited.name, key),
        )
    )
    echo(f"{identity.name} is a member of {identity.federation}; its key and settings are in {home}")
    if identity.role == "site":
        policy = select_profile(SiteHome(home), profile) if profile else load(Policy, SiteHome(home).policy)
        if approve_studies:
            require_approval(SiteHome(home))
            echo(f"each study waits for approval: foedus site studies --home {home}")
        if is_new:
            keep_joined_code(SiteHome(home), codes)
        if split_worker:
            mark_split_worker(SiteHome(home))
            echo(f'it serves plans with worker = "{identity.name}" in their [split] table')
        if tasks:
            echo(f"allowed by {home / 'policy.toml'}: {', '.join(tasks)}")
        if tasks or profile:
            echo("\n".join(describe_profile(policy)))
        echo(_describe_keys(SiteHome(home)))
        if tasks or policy.tasks or policy.data.tables:
            echo(f"Next: foedus site up --home {home}")
        else:
            echo(f"Next, to use a CSV or Excel file: foedus site data add FILE --columns A,B,C --home {home}")
            echo("(For your own training code, see docs/guides/porting.md. A committee host needs no data.)")
            echo(f"Then: foedus site up --home {home}")
    else:
        echo(f"Next: pass --operator {home} to commands such as 'foedus run ls', or set FOEDUS_OPERATOR")


@site.command()
@home_option
@click.option(
    "--log-format",
    type=click.Choice(["auto", "text", "json"]),
    default="auto",
    help="Log format; auto is text on a terminal and JSON otherwise.",
)
def up(home: Path, log_format: Any) -> None:
    """Run the site until it is stopped.

    Stop it with Ctrl-C or SIGTERM. Unfinished work resumes at the next start.
    """
    from ...core import logs
    from ..site import Site

    found = Site.from_home(home)
    logs.configure(found.config.log_level, format=log_format)
    found.run()


@site.command()
@home_option
@json_option
def doctor(home: Path, as_json: bool) -> None:
    """Check the site's setup and suggest fixes.

    Covers tasks, data, GPUs, policy, privacy ledger, disk space, keys, committee, certificate, network, clock
    and attestation. For each task, it prints the site's effective limits, each with the key that causes it.
    """
    from ..diagnostics.doctor import examine
    from ..home import SiteHome

    findings = asyncio.run(examine(SiteHome(home), SystemClock()))
    lines = []
    for finding in findings:
        label = CHECK_LABELS.get(finding.name, finding.name)
        lines.append(f"{'ok  ' if finding.ok else 'FAIL'} {escape(label)}: {escape(finding.detail)}")
        lines += [escape(f"     {one.name}: {one.value} ({one.key or 'default'})") for one in finding.limits]
        if not finding.ok and finding.hint:
            lines.append(f"     {escape(finding.hint)}")
    data = [
        {"name": f.name, "ok": f.ok, "detail": f.detail, "mend": f.hint, "limits": list(map(asdict, f.limits))}
        for f in findings
    ]
    emit(data, "\n".join(lines), as_json=as_json)
    if not all(f.ok for f in findings):
        raise SystemExit(EXIT_FAILED)


@site.command()
@click.argument("task", required=False)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), default=Path("preview"))
@click.option("--model", type=click.Path(path_type=Path), help="Start from this model or checkpoint, not a fresh one.")
@click.option(
    "--plan", type=click.Path(path_type=Path, dir_okay=False), help="Train with this plan instead of for one step."
)
@click.option(
    "--sites", type=click.IntRange(1, 10_000), help="Number of sites that train, to which the plan is fitted."
)
@click.option("--query", type=click.Path(path_type=Path, dir_okay=False), help="Preview this query instead of a TASK.")
@home_option
@json_option
def preview(
    task: str | None,
    folder: Path,
    model: Path | None,
    plan: Path | None,
    sites: int | None,
    query: Path | None,
    home: Path,
    as_json: bool,
) -> None:
    """Show what would leave the site, sending nothing.

    Trains TASK for one round and writes every outgoing message to FOLDER (default: preview).
    To preview an analytics query instead: foedus site preview --query ages.toml [FOLDER].
    """
    if query is not None:
        from ..diagnostics.preview_analyses import format_analyses
        from ..diagnostics.preview_query import preview_query

        data = preview_query(
            home, query, Path(task) if task else folder, warn=lambda line: echo(f"warning: {line}", err=True)
        )
        emit(data, format_analyses(data) if "analyses" in data else json.dumps(data, indent=2), as_json=as_json)
        if any(one["refusal"] for one in data.get("analyses", ())):
            raise SystemExit(EXIT_FAILED)
        return
    if task is None:
        raise click.UsageError("specify a TASK or --query")
    from ..diagnostics.preview import preview as write_preview

    data = write_preview(home, task, folder, model=model, plan=plan, num_sites=sites or 0)
    for notice in () if as_json else data["notices"]:
        if notice["level"] == "warning":
            print_warning(notice["text"])
    emit(data, json.dumps(data, indent=2), as_json=as_json)
    charge = data.get("charge") or {}
    if "run_epsilon" in charge and not as_json:
        cost = f"ε = {charge['run_epsilon']:.3g} at δ = {charge['delta']:g} per {charge['unit']}"
        echo(f"In total, training in all rounds would cost the dataset {charge['dataset']} {cost}.", err=True)


@site.command()
@home_option
@json_option
def status(home: Path, as_json: bool) -> None:
    """Show the site's connection, work and keys."""
    import time

    from ...privacy.pki.certificates import expires
    from ..approval import list_changed_tasks
    from ..home import SiteHome
    from ..storage.status_file import read_status

    site_home = SiteHome(home)
    expiry = expires(site_home.credentials().certificate_pem)
    data = read_status(site_home.status)
    data["running"] = data["running"] and time.time() - data["unix_seconds"] < 10
    data["certificate_expires"] = expiry
    data["signing_key_id"], data["roster_key"] = signing = _read_keys(site_home)
    data["answers"], data["epsilon"] = _summarise_queries(site_home)
    data["changed_tasks"] = list_changed_tasks(site_home)
    data["tables"], table_lines = summarise_tables(site_home)
    data["role"] = _find_role(site_home, has_tables=bool(table_lines))
    lines = [
        f"running: {'yes' if data['running'] else 'no'}, last updated {format_time(data['unix_seconds'])}",
        f"connected: {'yes' if data['running'] and data['connected'] else 'no'}",
        f"working on: {data.get('working_on') or 'nothing'}",
        f"updates not delivered: {data.get('waiting_updates', 0)}",
        f"last excluded by the server: {data.get('last_rejected') or 'never since the site started'}",
        f"certificate {'expires' if expiry > time.time() else 'expired'}: {format_time(expiry)}",
        f"queries answered: {data['answers']}, {_format_epsilon(data)}",
        *table_lines,
        f"role: {data['role']}",
        f"signing key: {signing[0] or 'none'}",
        "roster key: "
        f"{signing[1] or 'none pinned, so the keys of other sites are not verified (foedus site pin-roster-key)'}",
    ]
    if data["running"] and data.get("connection_problem"):
        lines.insert(2, f"connection problem: {data['connection_problem']}")
    elif expiry <= time.time() and not (data["running"] and data["connected"]):
        lines.insert(2, "the certificate has expired; 'foedus site up' requests a renewal, which the operator approves")
    lines += [
        f"the code of task {name} has changed, so its work is refused: review it with 'foedus site approve {name}'"
        for name in data["changed_tasks"]
    ]
    emit(data, "\n".join(map(escape, lines)), as_json=as_json)


@site.command("pin-roster-key")
@click.argument("key")
@home_option
@json_option
def pin_roster_key(key: str, home: Path, as_json: bool) -> None:
    """Pin the operator's roster key.

    The site then accepts only rosters signed by KEY, the output of 'foedus roster key'. Get KEY from the operator
    through a channel that the server does not control.
    """
    from ..home import SiteHome

    site_home = SiteHome(home)
    site_home.pin_roster_key(key)
    id, pinned = _read_keys(site_home)
    emit({"roster_key": pinned, "signing_key_id": id}, f"pinned {pinned}\n{_describe_keys(site_home)}", as_json=as_json)


@site.command()
@home_option
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
def leave(home: Path, yes: bool) -> None:
    """Leave the federation and delete the site's keys.

    Also deletes the certificate, models and updates. The settings, policy, ledgers and record of studies are kept.
    """
    from ..enrolment import leave as remove
    from ..enrolment import list_removable

    found = list_removable(home)
    if not found:
        raise ConfigError(f"{home} is not a site's home")
    echo("\n".join(f"will be deleted: {path}" for path in found), err=True)
    if not yes:
        click.confirm("Without the key this site can only return with a new invitation. Leave?", abort=True, err=True)
    remove(home)
    echo("this site has left; the operator can now revoke its name")


def parse_parameter(text: str) -> tuple[str, Any]:
    """Parse ``KEY=VALUE``, reading the value as JSON if possible and as text otherwise."""
    key, sign, value = text.partition("=")
    if not sign:
        raise ConfigError(f"--with {text!r} is not KEY=VALUE")
    try:
        return key, json.loads(value)
    except ValueError:
        return key, value
    except RecursionError:
        raise ConfigError(f"the value of --with {key!r} is nested too deeply") from None


def _resolve_entry(entry: str) -> str:
    """Resolve a file entry against the working directory, because ``site.toml`` would resolve it against the home."""
    source, _, attribute = entry.partition(":")
    return f"{Path(source).resolve()}:{attribute}" if attribute and source.endswith(".py") else entry


def _read_keys(home: SiteHome) -> tuple[str, str]:
    """Return the signing key ID and the pinned roster key in hex; "" for a missing one."""
    from ...privacy.secagg.crypto.signing import site_id

    signer, roster_key = home.signer(), home.pinned_roster_key()
    return site_id(signer.public_key().public_bytes_raw()).hex() if signer else "", (roster_key or b"").hex()


def _summarise_queries(home: SiteHome) -> tuple[int, float | None]:
    """Return the number of answered queries and their composed ε, which is None if unbounded."""
    import math

    from ...privacy.accounting.renyi import epsilon
    from ...privacy.analytics.query import DELTA
    from ..storage.secagg_store import SecAggStore

    if not home.sums.exists():  # the folder of the secure aggregation state
        return 0, 0.0
    store = SecAggStore.open(home.sums)
    spent, num_exact = store.spent(), store.count_exact_queries()
    store.close()
    total = epsilon(spent, DELTA)
    return len(spent) + num_exact, total if math.isfinite(total) and not num_exact else None


def _format_epsilon(status: dict[str, Any]) -> str:
    return "ε unbounded (exact answers)" if status["epsilon"] is None else f"ε = {status['epsilon']:.4g} in total"


def _find_role(home: SiteHome, *, has_tables: bool) -> str:
    """Return the role that the roster should state for this member."""
    from ...core.configuration import load
    from ...errors import ConfigError
    from ...privacy.submitters.members import Role
    from ..config import SiteConfig

    try:
        config = load(SiteConfig, home.config)
    except ConfigError:
        return "unknown"
    if config.split_worker:
        return Role.SPLIT_WORKER
    if config.tasks or config.records or has_tables:
        return Role.SITE
    return Role.HOST


def _describe_keys(home: SiteHome) -> str:
    id, roster_key = _read_keys(home)
    if not roster_key:
        return (
            f"signing key ID: {id}; the invitation has no roster key. To verify other sites' keys in secure "
            "aggregation, analytics and gossip, add one with 'foedus site pin-roster-key'"
        )
    return f"signing key ID: {id}; confirm it with the operator out of band, for example by telephone"


def _print_pending(name: str, key_sha256: str) -> None:
    echo(f"waiting for the operator to run: foedus server sites approve {escape(name)}", err=True)
    echo(f"confirm this key fingerprint with the operator, for example by telephone: {key_sha256}", err=True)
