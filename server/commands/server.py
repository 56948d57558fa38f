"""``foedus server``: server set-up, operation and site enrolment."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.clock import SystemClock
from ...core.output import echo, emit, enter_home, escape, force_option, format_time, json_option, table
from ...errors import ConfigError
from .backup import backup, restore
from .migrate import hosting_options, migrate, refuse_url

if TYPE_CHECKING:
    from ..api.client import Client
    from ..api.results import Member

ROLES = click.Choice(["administrator", "researcher", "viewer"])
UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
RENEWAL_LABELS = {"expired": "certificate expired", "requested": "renewal requested", "approved": "renewal approved"}


def operator_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--operator``, the folder with an operator's credentials."""
    return click.option(
        "--operator",
        type=click.Path(path_type=Path, file_okay=False),
        envvar="FOEDUS_OPERATOR",
        callback=enter_home,
        default=Path("foedus-server/operator"),
        show_default=True,
        help="Folder with your operator certificate and key.",
    )(command)


home_argument = click.argument(
    "home",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="FOEDUS_SERVER",
    default=Path("foedus-server"),
    callback=enter_home,
)


@click.group()
def server() -> None:
    """Run the aggregation server and enrol sites.

    \b
    foedus server init --federation hospitals --address fed.example.org:8443
    foedus server up
    foedus server invite north south east west --researcher ada
    foedus server sites ls
    """


server.add_command(backup)
server.add_command(restore)
server.add_command(migrate)


@server.command()
@home_argument
@click.option("--federation", required=True, help="Name of the federation, included in every certificate.")
@click.option("--address", required=True, help="HOST:PORT or wss://HOST/PATH that sites connect to.")
@click.option(
    "--listen",
    help="HOST:PORT to bind. Default: a loopback --address, 127.0.0.1:8443 for wss://, or else the port of --address "
    "on all interfaces.",
)
@hosting_options
@json_option
def init(
    home: Path,
    federation: str,
    address: str,
    listen: str | None,
    database: str | None,
    storage: str | None,
    standby_address: tuple[str, ...],
    as_json: bool,
) -> None:
    """Create a server's HOME folder.

    It holds the certificate authority, server.toml and the first user's credentials. The state is kept there too,
    unless --database and --storage select PostgreSQL and an object store.
    """
    from ..hosting.targets import require_shared_state
    from .init import initialise

    refuse_url(home)
    if standby_address:
        require_shared_state(database, storage)
    created = initialise(
        home,
        federation=federation,
        address=address,
        listen=listen,
        clock=SystemClock(),
        database=database,
        storage=storage,
        other_addresses=standby_address,
    )
    emit(
        {"home": str(created.folder), "operator": str(created.operator)},
        f"{federation} is ready in {created.folder}; keep {created.authority_key.name} secret and back it up.\n"
        f"Next: foedus server up {created.folder}",
        as_json=as_json,
    )


@server.command()
@home_argument
@click.option(
    "--log-format",
    type=click.Choice(["auto", "text", "json"]),
    default="auto",
    help="Log format. 'auto' is text on a terminal and JSON otherwise.",
)
def up(home: Path, log_format: Any) -> None:
    """Run the server in the foreground.

    SIGTERM shuts it down gracefully. Unfinished runs resume at the next start.
    """
    from ...core.memory import freeze_imports

    with freeze_imports():
        from ...core import logs
        from ..app import serve
        from ..config import ServerHome

    config = ServerHome(home).read_config()
    logs.configure(config.log_level, format=log_format)
    asyncio.run(serve(ServerHome(home), config, SystemClock()))


@server.command()
@operator_option
@json_option
def status(operator: Path, as_json: bool) -> None:
    """Show the server's version and load, and your own role."""
    from ...protos.v1 import operations_pb2

    reply = ask_server(operator, lambda stub: stub.Status(operations_pb2.StatusRequest()))
    data = {
        "version": reply.version,
        "federation": reply.federation,
        "draining": reply.draining,
        "sites_connected": reply.sites_connected,
        "runs_active": reply.runs_active,
        "kernel": reply.kernel,
        "operator": reply.operator,
        "operator_role": reply.operator_role,
    }
    emit(data, "\n".join(f"{key}: {value}" for key, value in data.items()), as_json=as_json)


@server.command()
@operator_option
@json_option
def drain(operator: Path, as_json: bool) -> None:
    """Shut the server down gracefully. Unfinished runs resume at the next start."""
    from ...protos.v1 import operations_pb2

    ask_server(operator, lambda stub: stub.Drain(operations_pb2.DrainRequest()))
    emit({}, "the server is draining (shutting down gracefully)", as_json=as_json)


@server.command()
@click.argument("name")
@click.argument("others", nargs=-1, metavar="[NAME]...")
@click.option("--researcher", "researchers", multiple=True, metavar="NAME", help="Also invite a researcher.")
@click.option("--expires", default="24h", show_default=True, help="Lifetime of the invitation, such as 30m, 24h or 7d.")
@click.option("--approved", is_flag=True, help="Admit whoever uses the invitation, without a check.")
@click.option("--role", type=ROLES, help="Invite a user with this role instead of a site.")
@click.option(
    "--roster-key",
    type=click.Path(path_type=Path, dir_okay=False),
    envvar="FOEDUS_ROSTER_KEY",
    help="Roster key file whose public key the sites pin. Default: this federation's roster.key.",
)
@force_option
@operator_option
@json_option
def invite(
    name: str,
    expires: str,
    approved: bool,
    roster_key: Path | None,
    operator: Path,
    as_json: bool,
    role: str | None = None,
    others: tuple[str, ...] = (),
    researchers: tuple[str, ...] = (),
    overwrite: bool = False,
) -> None:
    """Invite sites and researchers.

    With several members, this writes a file NAME.invitation for each. With one, it prints the invitation. An invitation
    can be used once. Send it over a private channel.

    Inviting a site creates the roster key if there is none. Do that on another machine than the server's, unless the
    federation's address is a loopback address.
    """
    from ...protos.v1.operations_pb2 import InviteRequest
    from ..api.credentials import OperatorHome
    from .invitations import print_invitation, write_invitations

    members = [(one, role or "site") for one in (name, *others)] + [(one, "researcher") for one in researchers]
    seconds = _parse_duration(expires)
    requests = [InviteRequest(name=one, role=its, lifetime_seconds=seconds, approved=approved) for one, its in members]
    if len(requests) == 1:
        print_invitation(OperatorHome(operator), requests[0], roster_key, as_json=as_json)
    else:
        write_invitations(OperatorHome(operator), requests, roster_key, overwrite=overwrite, as_json=as_json)


@server.command("operator")
@home_argument
@click.option("--renew", is_flag=True, help="Keep the key and renew only its certificate. The server may be running.")
def reissue(home: Path, renew: bool) -> None:
    """Reissue the first user's credentials. Run this on the server's machine.

    Without --renew, the key is replaced too, the user regains access and the role administrator, and the server must
    be stopped.
    """
    from .init import reissue_operator, renew_operator

    if renew:
        echo(f"renewed the operator certificate in {renew_operator(home, SystemClock()).folder}")
        return
    created = reissue_operator(home, SystemClock())
    echo(f"wrote new operator credentials to {created.folder}")


@server.command()
@home_argument
@click.option("--noted", metavar="DIGEST", help="Digest from an earlier audit, which the log must still contain.")
@json_option
def audit(home: Path, noted: str | None, as_json: bool) -> None:
    """Verify the hash chain of the audit log in HOME.

    This is read-only and works while the server is running. Save the printed digest and pass it to the next audit with
    --noted to detect entries that were changed or removed.
    """
    from ..config import ServerHome
    from ..hosting.binding import open_bound_store
    from ..storage.audit_log import GENESIS, verify_audit_log

    folder = ServerHome(home)
    with closing(open_bound_store(folder, folder.read_config(), read_only=True)) as store:
        count, head = verify_audit_log(store, noted or GENESIS)
    emit({"entries": count, "digest": head}, f"{count} entries, hash chain intact\n{head}", as_json=as_json)


@server.command("audit-log")
@click.option("--limit", type=click.IntRange(min=1), default=50, show_default=True, help="Number of entries.")
@click.option("--with-rounds", is_flag=True, help="Include the routine entries of every round.")
@operator_option
@json_option
def audit_log(limit: int, with_rounds: bool, operator: Path, as_json: bool) -> None:
    """List the latest entries of the audit log, with who caused each."""
    from ..api.audit_format import format_fields

    entries = open_client(operator).audit_log(limit, with_rounds=with_rounds)
    rows = [
        (e.number, format_time(e.time), e.actor or "-", e.name, "; ".join(map(" ".join, format_fields(e.fields))))
        for e in entries
    ]
    emit([asdict(e) for e in entries], table(("ENTRY", "TIME", "ACTOR", "EVENT", "DETAILS"), rows), as_json=as_json)


@server.group()
def sites() -> None:
    """List, approve, suspend and revoke sites and operators."""


@sites.command("ls")
@operator_option
@json_option
def sites_ls(operator: Path, as_json: bool) -> None:
    """List members with their role, state, key and attestation."""
    members = open_client(operator).members()
    rows = [
        (
            s.name,
            s.operator_role or s.role,
            _describe_state(s),
            "yes" if s.connected else "no",
            s.key_sha256[:16],
            format_time(s.last_seen),
            format_time(s.certificate_expires),
            ", ".join(s.tasks),
            s.working_on,
            f"{s.rejection_rate:.2f} of {s.rounds_judged}" if s.rounds_judged else "",
        )
        for s in members
    ]
    headings = (
        "NAME",
        "ROLE",
        "STATE",
        "CONNECTED",
        "KEY",
        "LAST SEEN",
        "CERTIFICATE UNTIL",
        "TASKS",
        "WORKING ON",
        "REJECTED",
    )
    text = table(headings, rows)
    if attested := [(s.name, s.attestation, s.attestation_detail) for s in members if s.attestation]:
        text += f"\n\n{table(('SITE', 'ATTESTATION', 'REFERENCE OR REASON'), attested)}"
    emit([asdict(member) for member in members], text, as_json=as_json)
    for site in members:
        if site.must_upgrade and not as_json:
            echo(escape(site.must_upgrade), err=True)
        if site.copy_origin and not as_json:
            echo(f"a second copy of {site.name} runs at {site.copy_origin} and is turned away; stop one", err=True)
        if site.renewal == "requested" and not as_json:
            command = f"foedus server sites approve {site.name}{' --as-operator' * (site.role == 'operator')}"
            echo(f"the certificate of {site.name} has expired; to renew it, run: {command}", err=True)


def _describe_state(member: Member) -> str:
    remarks = (member.copy_origin and "runs twice", member.must_upgrade and f"other version {member.version}".strip())
    return ", ".join(filter(None, (member.state, RENEWAL_LABELS.get(member.renewal), *remarks)))


@sites.command("role")
@click.argument("name")
@click.argument("role", type=ROLES)
@operator_option
@json_option
def set_role(name: str, role: str, operator: Path, as_json: bool) -> None:
    """Change the role of the user NAME, with immediate effect."""
    from ...protos.v1 import operations_pb2

    request = operations_pb2.ChangeSiteRequest(name=name, action="set_role", role="operator", operator_role=role)
    member = ask_server(operator, lambda stub: stub.ChangeSite(request))
    emit(asdict(member), f"{member.name} has the role {member.operator_role}", as_json=as_json)


def _add_action_command(action: str, text: str) -> None:
    @sites.command(action, help=text)
    @click.argument("name")
    @click.option("--as-operator", is_flag=True, help="NAME is a user, not a site.")
    @click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
    @operator_option
    @json_option
    def command(name: str, as_operator: bool, yes: bool, operator: Path, as_json: bool) -> None:
        from ...protos.v1 import operations_pb2

        if action == "revoke" and not yes:
            click.confirm(
                f"{name} will be disconnected and will need a new invitation. Revoke it?", abort=True, err=True
            )
        request = operations_pb2.ChangeSiteRequest(name=name, action=action, role="operator" if as_operator else "site")
        site = ask_server(operator, lambda stub: stub.ChangeSite(request))
        renewal = "; it may renew its expired certificate once, within a day" * (site.renewal == "approved")
        emit(asdict(site), f"{site.name} is {site.state}{renewal}", as_json=as_json)


_add_action_command("approve", "Admit a pending or suspended site, or approve its renewal.")
_add_action_command("suspend", "Disconnect and block a site until it is approved again.")
_add_action_command("revoke", "Disconnect and block a site permanently.")


def ask_server(operator: Path, question: Callable[[Any], Any]) -> Any:
    """Run ``question(stub)`` against the server with the credentials in the folder ``operator``."""
    from ..api.operator import ask  # imported lazily so that --help does not load grpc

    return ask(operator, question)


def open_client(operator: Path) -> Client:
    """Return a client with the credentials in the folder ``operator``."""
    from ..api.client import Client  # imported lazily so that --help does not load grpc

    return Client(operator)


def _parse_duration(text: str) -> float:
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", text)
    if not match:
        raise ConfigError(f"{text!r} is not a duration", hint="write it as 30m, 24h or 7d")
    return float(match[1]) * UNITS[match[2]]
