"""``foedus site``: what a site's administrator types."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.clock import SystemClock
from ...core.output import echo, emit, escape, format_time, json_option
from ...errors import EXIT_FAILED, ConfigError
from .cluster import cluster_agent, plan, profile
from .options import home_option

if TYPE_CHECKING:
    from ..home import SiteHome


@click.group()
def site() -> None:
    """Join a federation and take part in its runs.

    \b
    foedus site join INVITATION --task training.py:task
    foedus site doctor
    foedus site up
    """


site.add_command(cluster_agent)
site.add_command(plan)
site.add_command(profile)


@site.command()
@click.argument("invitation")
@click.option("--task", "entries", multiple=True, help="A task to install and allow: FILE.py:NAME or MODULE:NAME.")
@click.option("--with", "parameters", multiple=True, help="KEY=VALUE for a task that is made by a function.")
@home_option
def join(invitation: str, entries: tuple[str, ...], parameters: tuple[str, ...], home: Path) -> None:
    """Enrol with an INVITATION (the line itself, or a file with it): make a key here, get it certified.

    The given tasks are allowed by the new policy.toml, with the code that they have now.
    """
    from ...protos.invitation import read_invitation
    from ..config import TaskEntry
    from ..enrolment import join as enrol
    from ..home import SiteHome
    from ..task_source import load_task

    invited = read_invitation(invitation)
    values = dict(map(parse_parameter, parameters))
    tasks: dict[str, TaskEntry] = {}
    for entry in entries:
        absolute = _absolute(entry)
        tasks[load_task(absolute, values, home).name] = TaskEntry(entry=absolute, parameters=values)
    identity = asyncio.run(
        enrol(
            invited, SiteHome(home), clock=SystemClock(), tasks=tasks, pending=lambda key: _pending(invited.name, key)
        )
    )
    echo(f"{identity.name} is a member of {identity.federation}; its key and settings are in {home}")
    if identity.role == "site":
        allowed = ", ".join(tasks) or "no task yet: add one to site.toml and policy.toml"
        echo(f"allowed by {home / 'policy.toml'}: {allowed}")
        echo(_secure_sums(SiteHome(home)))
        echo(f"Next: foedus site up --home {home}")


@site.command()
@home_option
@click.option("--log-format", type=click.Choice(["auto", "text", "json"]), default="auto")
def up(home: Path, log_format: Any) -> None:
    """Take part until SIGTERM; what is under way is taken up again by the next start."""
    from ...core import logs
    from ..site import Site

    found = Site.from_home(home)
    logs.configure(found.config.log_level, format=log_format)
    found.run()


@site.command()
@home_option
@json_option
def doctor(home: Path, as_json: bool) -> None:
    """Check name, clock, TLS, disk, certificate, tasks and data, each with its mend."""
    from ..diagnostics.doctor import examine
    from ..home import SiteHome

    findings = asyncio.run(examine(SiteHome(home), SystemClock()))
    lines = [
        f"{'ok  ' if f.ok else 'FAIL'} {f.name}: {escape(f.detail)}"
        + (f"\n     {escape(f.hint)}" if not f.ok and f.hint else "")
        for f in findings
    ]
    data = [{"name": f.name, "ok": f.ok, "detail": f.detail, "mend": f.hint} for f in findings]
    emit(data, "\n".join(lines), as_json=as_json)
    if not all(f.ok for f in findings):
        raise SystemExit(EXIT_FAILED)


@site.command()
@click.argument("task", required=False)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), default=Path("preview"))
@click.option(
    "--model", type=click.Path(path_type=Path, dir_okay=False), help="Start from this model, not a fresh one."
)
@click.option(
    "--plan", type=click.Path(path_type=Path, dir_okay=False), help="Train as this plan says; default: 1 step."
)
@click.option("--query", type=click.Path(path_type=Path, dir_okay=False), help="Count for this query, without a TASK.")
@home_option
@json_option
def preview(
    task: str | None, folder: Path, model: Path | None, plan: Path | None, query: Path | None, home: Path, as_json: bool
) -> None:
    """Train TASK here and write exactly what would leave the site to FOLDER, sending nothing.

    With --query, count this site's records instead: foedus site preview --query ages.toml [FOLDER].
    """
    if query is not None:
        from ..diagnostics.preview_query import preview_query

        data = preview_query(
            home, query, Path(task) if task else folder, warn=lambda line: echo(f"warning: {line}", err=True)
        )
        emit(data, json.dumps(data, indent=2), as_json=as_json)
        return
    if task is None:
        raise click.UsageError("name a TASK, or a --query")
    from ..diagnostics.preview import preview as write_preview

    data = write_preview(home, task, folder, model=model, plan=plan)
    emit(data, json.dumps(data, indent=2), as_json=as_json)


@site.command()
@click.argument("run")
@click.option(
    "--out", type=click.Path(path_type=Path, dir_okay=False), default=Path("model.safetensors"), show_default=True
)
@home_option
@json_option
def model(run: str, out: Path, home: Path, as_json: bool) -> None:
    """Write this site's own model of a gossip RUN to a file: the server has none."""
    from ...modelfile import write_model
    from ..gossip.model_store import GossipStore
    from ..home import SiteHome

    states = GossipStore(SiteHome(home).gossip)
    sha256 = write_model(out, states.load_model(states.find(run))).digest()
    emit({"path": str(out), "sha256": sha256}, f"{out}: model {sha256}", as_json=as_json)


@site.command()
@home_option
@json_option
def status(home: Path, as_json: bool) -> None:
    """What the running client last said of itself, how long the certificate lasts, and its keys for secure sums."""
    import time

    from ...privacy.pki.certificates import expires
    from ..home import SiteHome

    place = SiteHome(home)
    ends = expires(place.credentials().certificate_pem)
    try:
        data = json.loads(place.status.read_text())
    except FileNotFoundError:
        data = {"running": False, "connected": False, "unix_seconds": 0.0}
    data["running"] = data["running"] and time.time() - data["unix_seconds"] < 10
    data["certificate_expires"] = ends
    data["signing_key_id"], data["roster_key"] = signing = _signing(place)
    data["answers"], data["epsilon"] = _answered(place)
    lines = [
        f"running: {'yes' if data['running'] else 'no'}, last heard {format_time(data['unix_seconds'])}",
        f"connected: {'yes' if data['running'] and data['connected'] else 'no'}",
        f"working on: {data.get('working_on') or 'nothing'}",
        f"updates not delivered: {data.get('waiting_updates', 0)}",
        f"last left out by the server: {data.get('last_rejected') or 'never, since it was started'}",
        f"certificate until: {format_time(ends)}",
        f"questions answered: {data['answers']}, {_cost(data)}",
        f"signing key: {signing[0] or 'none'}",
        f"roster key: {signing[1] or 'none pinned, so rosters are not verified (foedus site pin-roster-key)'}",
    ]
    emit(data, "\n".join(map(escape, lines)), as_json=as_json)


@site.command("pin-roster-key")
@click.argument("key")
@home_option
@json_option
def pin_roster_key(key: str, home: Path, as_json: bool) -> None:
    """Accept only rosters signed by KEY, the output of 'foedus roster key'.

    Get KEY from the operator through a channel that the server does not control.
    """
    from ..home import SiteHome

    place = SiteHome(home)
    place.pin_roster_key(key)
    id, pinned = _signing(place)
    emit({"roster_key": pinned, "signing_key_id": id}, f"pinned {pinned}\n{_secure_sums(place)}", as_json=as_json)


@site.command()
@home_option
@click.option("--yes", is_flag=True, help="Do not ask.")
def leave(home: Path, yes: bool) -> None:
    """Leave: delete keys, certificate, models and updates from this home; settings and policy stay."""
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
    """``KEY=VALUE`` as a key and a JSON value, or text where the value is no JSON."""
    key, sign, value = text.partition("=")
    if not sign:
        raise ConfigError(f"--with {text!r} is not KEY=VALUE")
    try:
        return key, json.loads(value)
    except ValueError:
        return key, value
    except RecursionError:
        raise ConfigError(f"the value of --with {key!r} is nested too deeply") from None


def _absolute(entry: str) -> str:
    """Files are found from where the command is typed; the configuration needs them absolute."""
    source, _, attribute = entry.partition(":")
    return f"{Path(source).resolve()}:{attribute}" if source.endswith(".py") else entry


def _signing(home: SiteHome) -> tuple[str, str]:
    """The id under which the site signs and the pinned roster key, both in hex; "" for what there is not."""
    from ...privacy.secagg.crypto.signing import site_id

    signer, roster_key = home.signer(), home.pinned_roster_key()
    return site_id(signer.public_key().public_bytes_raw()).hex() if signer else "", (roster_key or b"").hex()


def _answered(home: SiteHome) -> tuple[int, float | None]:
    """How many sums of queries this site has counters in, and the ε of all together; None where no ε holds."""
    import math

    from ...privacy.accounting.renyi import epsilon
    from ...privacy.analytics.sessions import DELTA
    from ..secagg.store import SecAggStore

    if not home.sums.exists():
        return 0, 0.0
    store = SecAggStore.open(home.sums)
    spent = store.spent()
    store.close()
    total = epsilon(spent, DELTA)
    return len(spent), total if math.isfinite(total) else None


def _cost(status: dict[str, Any]) -> str:
    return "some exactly, so that no ε holds" if status["epsilon"] is None else f"ε = {status['epsilon']:.4g} together"


def _secure_sums(home: SiteHome) -> str:
    id, roster_key = _signing(home)
    if not roster_key:
        return f"it signs as {id}; the invitation names no roster key: 'foedus site pin-roster-key' adds one later"
    return f"in secure sums it signs as {id}; tell the operator by telephone, who compares it"


def _pending(name: str, key_sha256: str) -> None:
    echo(f"waiting for the operator to run: foedus server sites approve {escape(name)}", err=True)
    echo(f"the operator sees this key, compare it by telephone: {key_sha256}", err=True)
