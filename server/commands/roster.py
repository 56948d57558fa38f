"""``foedus roster``: the operator-signed list of site keys, which the server cannot alter."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.output import echo, emit, json_option, table
from ...errors import ConfigError, NotFound, StoreError
from .server import ask_server, operator_option

if TYPE_CHECKING:
    from ...privacy.submitters.members import MemberRoster, Role
    from .roster_signing import Draft, DraftEntry

MAX_SKIPPED_VERSIONS = 100


def file_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--file``, the operator's roster key."""
    return click.option(
        "--file",
        type=click.Path(path_type=Path, dir_okay=False),
        envvar="FOEDUS_ROSTER_KEY",
        help="Roster key file. Default: roster.key in the operator folder, or the one that 'server invite' made here.",
    )(command)


@click.group()
def roster() -> None:
    """Manage the signed list of site keys.

    Only sites on the roster can take part in secure aggregation and gossip. The roster states each member's name and
    role. It also names the committee, which computes robust rules on secret-shared updates, and the submitters, whose
    signatures on studies the sites verify.

    \b
    foedus roster sign --admit
    foedus roster show
    """


@roster.command()
@file_option
@click.option("--on-server-anyway", is_flag=True, help="Allow the key on the server's machine (for testing only).")
@operator_option
@json_option
def key(file: Path | None, on_server_anyway: bool, operator: Path, as_json: bool) -> None:
    """Create the roster key if needed and print its public key.

    Keep the private key file where the server cannot read it: anyone who controls both that file and the server can
    add fake sites.
    """
    from ..api.credentials import OperatorHome
    from .roster_signing import make_roster_key, read_roster_key, require_other_machine

    path = file or _default_key_path(operator)
    if not (on_server_anyway or path.exists()):
        require_other_machine(OperatorHome(operator))
    created = make_roster_key(path, on_server_anyway=on_server_anyway)
    public = read_roster_key(path).public_key().public_bytes_raw().hex()
    emit({"file": str(path), "public_key": public, "made": created}, public, as_json=as_json)
    echo(f"created {path}; keep a backup elsewhere" if created else f"using the existing key {path}", err=True)
    echo(f"a site that has already joined without this key adds it with: foedus site pin-roster-key {public}", err=True)


@roster.command()
@click.argument("public_key", metavar="KEY")
@operator_option
def pin(public_key: str, operator: Path) -> None:
    """Trust the public roster key that 'foedus roster key' prints.

    Get it from the administrator out of band. The key of a homomorphic run is sealed only to the sites of a roster that
    KEY has signed.
    """
    from ...privacy.pki.signing_keys import parse_public_key
    from ..api.credentials import OperatorHome
    from ..api.known_members import pin_roster_key

    home = OperatorHome(operator)
    home.read_certificate()  # refuses a folder that is not an operator's
    pin_roster_key(home, parse_public_key(public_key, "KEY"))
    echo(f"pinned in {home.pinned_roster_key}")


@roster.command()
@click.option("--admit", is_flag=True, help="Also approve the sites and researchers that have joined and are waiting.")
@file_option
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@click.option(
    "--version",
    "at_least",
    type=click.IntRange(min=1),
    default=1,
    metavar="NUMBER",
    help="Lowest version to publish. After a restore, give one above every roster that the sites have seen.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar="NAME",
    help="Put this site, or @server, on the committee. Repeat it four times to allow only the named candidates.",
)
@click.option("--substitute", "substitutes", multiple=True, metavar="NAME", help="Name a substitute (at most two).")
@click.option(
    "--replace",
    "replaced",
    multiple=True,
    metavar="NAME",
    help="Give this lost site's committee seat to another site or, if there is none, to the server.",
)
@click.option("--no-committee", is_flag=True, help="Sign no committee, now and at later signings.")
@click.option("--reset-committee", is_flag=True, help="Discard the previous choice of candidates and propose anew.")
@click.option(
    "--submitter",
    "submitters",
    multiple=True,
    metavar="NAME",
    help="Also list this user as a submitter, although the server made the key and could sign with it.",
)
@click.option(
    "--role",
    "roles",
    multiple=True,
    metavar="NAME=ROLE",
    help="Sign this role for a member: site (has data), host (only serves on the committee) or split-worker.",
)
@operator_option
@json_option
def sign(
    file: Path | None,
    yes: bool,
    at_least: int,
    members: tuple[str, ...],
    substitutes: tuple[str, ...],
    no_committee: bool,
    reset_committee: bool,
    submitters: tuple[str, ...],
    roles: tuple[str, ...],
    operator: Path,
    as_json: bool,
    admit: bool = False,
    replaced: tuple[str, ...] = (),
) -> None:
    """Admit members, and sign the roster of their names, keys and roles.

    Compare each new fingerprint out of band, for example by telephone, with the one that 'foedus site join' has printed
    for that member. Only members with the role "site" can receive the key of a homomorphic run.

    The command also proposes four committee members and up to two substitutes, and keeps them at later signings. Any
    two of them who collude can read every update of a run with protection "committee".

    It also lists the administrators and researchers who joined by invitation as submitters.
    """
    from ...privacy.committee.proposal import Request
    from ..api.credentials import OperatorHome
    from ..api.known_members import pin_roster_key, read_pinned_roster_key
    from .roster_committee import describe_proposed, format_proposed, read_copy, save_copy
    from .roster_signing import add_committee, assign_roles, draft, publish, read_roster_key, sign_draft, sign_members

    request = Request(members, substitutes, none=no_committee, reset=reset_committee, replaced=replaced)
    chosen_roles = _parse_roles(roles)
    key_file = file or _default_key_path(operator)
    secret = read_roster_key(key_file)
    public = secret.public_key().public_bytes_raw()
    pending = ask_server(operator, lambda stub: draft(stub, OperatorHome(operator), public, admit=admit))
    pending = add_committee(assign_roles(pending, chosen_roles), secret, request, read_copy(key_file))
    pending = replace(pending, submitters=pending.submitters.include(submitters))
    skipped = range(pending.version, at_least)
    if len(skipped) > MAX_SKIPPED_VERSIONS:
        raise ConfigError(
            f"--version is {at_least}, but the next roster is {pending.version}",
            hint=f"skip at most {MAX_SKIPPED_VERSIONS} versions at a time",
        )
    is_current = not pending.changes and pending.version > at_least
    data = {
        "federation": pending.federation,
        "version": (version := max(pending.version, at_least)),
        "sites": [{"name": s.name, "key_id": s.key_id, "change": s.change} for s in pending.listed],
        "roles": {member.name: member.role for member in pending.members},
        "without_key": list(pending.without_key),
        "admitted": [member.name for member in pending.admission.admitted],
        "committee": describe_proposed(pending),
        "submitters": pending.submitters.describe(),
    }
    if is_current:
        for note in (*_list_role_notes(pending), *pending.admission.format().splitlines()):
            echo(note, err=True)
        if pending.committee and pending.committee.reason:
            echo(format_proposed(pending), err=True)
        version = pending.version - 1
        text = f"roster {version} is up to date: there is nothing to sign"
        emit({**data, "version": version, "signed": False}, text, as_json=as_json)
        return
    parts = (
        _format_draft(pending),
        pending.submitters.format(),
        format_proposed(pending, is_chosen=request != Request()),
        pending.admission.format(),
    )
    echo("\n\n".join(filter(None, parts)), err=True)
    if not yes:
        click.confirm(
            f"Have you confirmed every new fingerprint and role with its owner? Sign roster {version}?",
            abort=True,
            err=True,
        )

    async def publish_all(stub: Any) -> None:
        await pending.admission.approve(stub)
        for number in (*skipped, version):  # the server accepts only consecutive versions
            await publish(stub, replace(pending, version=number), secret)

    ask_server(operator, publish_all)
    if committee := sign_draft(replace(pending, version=version), secret)[1]:
        save_copy(key_file, committee)
    _remember(operator, sign_members(replace(pending, version=version), secret), public)
    if read_pinned_roster_key(OperatorHome(operator)) not in (b"", public):  # that key has now been replaced
        pin_roster_key(OperatorHome(operator), public)
    text = f"roster {version} of {pending.federation} is published, with {len(pending.public_keys)} keys"
    emit({**data, "signed": True}, text, as_json=as_json)


@roster.command("show")
@file_option
@operator_option
@json_option
def show_command(file: Path | None, operator: Path, as_json: bool) -> None:
    """Show and verify the current roster, committee and submitters."""
    from ...privacy.pki.certificates import key_sha256, read_identity
    from ...privacy.secagg.crypto.signing import site_id
    from ...protos.v1 import operations_pb2
    from ..api.credentials import OperatorHome
    from ..api.known_members import read_pinned_roster_key
    from .roster_committee import describe_published, format_published
    from .roster_signing import fetch_published, is_signed_by, parse_claims, public_roster_key
    from .roster_submitters import format_submitters

    own_key = f"your key as a submitter: {key_sha256(OperatorHome(operator).read_key())}"
    published = ask_server(operator, fetch_published)
    current = published.roster
    if current is None:
        raise NotFound("no roster has been published", hint=f"create one with 'foedus roster sign'; {own_key}")
    echo(own_key, err=True)
    sites = ask_server(operator, lambda stub: stub.ListSites(operations_pb2.ListSitesRequest()))
    federation = read_identity(OperatorHome(operator).read_certificate()).federation
    claims = parse_claims(federation, sites)
    own = public_roster_key(file, OperatorHome(operator))
    trusted = own or read_pinned_roster_key(OperatorHome(operator))
    signed = is_signed_by(current, own, federation) if own else None
    candidates = describe_published(published, claims)
    committee_signed = published.signed_committee(own) is not None if own and published.committee else None
    submitters = published.submitters.keys if published.submitters else {}
    submitters_signed = published.signed_submitters(own, federation) is not None if own and submitters else None
    members_signed = None
    if trusted and published.members:
        members_signed = published.signed_members(trusted, federation) is not None
    if members_signed:
        _remember(operator, published.members, trusted)
    owners = {claim.public_key: (claim.name, "-") for claim in claims}
    if published.members:
        owners |= {member.signing_key: (member.name, member.role) for member in published.members.members}
    states = {claim.public_key: claim.state.value for claim in claims}
    rows = sorted(
        (*owners.get(public, ("?", "-")), states.get(public, "unknown"), site_id(public).hex())
        for public in current.public_keys
    )
    signature = {
        True: "signed by your key",
        False: "NOT signed by your key",
        None: "signature not checked: no roster key",
    }
    data = {
        "federation": current.federation,
        "version": current.version,
        "sha256": current.digest.hex(),
        "signed_by_you": signed,
        "sites": [{"name": name, "state": state, "key_id": id} for name, _, state, id in rows],
        "roles": published.members.roles if published.members else {},
        "roles_signed_by_you": members_signed,
        "committee": candidates,
        "committee_signed_by_you": committee_signed,
        "submitters": [{"name": name, "key_sha256": key} for name, key in submitters.items()],
        "submitters_signed_by_you": submitters_signed,
    }
    head = f"roster {current.version} of {current.federation}, {signature[signed]}"
    if published.members is None:
        head += "\nThe names are the server's word. 'foedus roster sign' signs them, with each member's role."
    elif members_signed != signed:
        head += f"\nnames and roles: {signature[members_signed]}"
    members = table(("SITE", "ROLE", "STATE", "KEY"), rows)
    committee = format_published(candidates, signature[committee_signed])
    listed = format_submitters(submitters, signature[submitters_signed])
    emit(data, f"{head}\n{members}\n\n{committee}\n\n{listed}", as_json=as_json)


def _default_key_path(operator: Path) -> Path:
    from ..api.credentials import OperatorHome
    from .roster_signing import find_roster_key

    return find_roster_key(OperatorHome(operator))


def _parse_roles(options: Iterable[str]) -> dict[str, Role]:
    from ...privacy.submitters.members import Role

    roles = {}
    for option in options:
        name, _, role = option.partition("=")
        if role not in list(Role):
            raise ConfigError(f"--role is {option!r:.90}", hint=f"give NAME=ROLE, with one of {', '.join(Role)}")
        roles[name] = Role(role)
    return roles


def _remember(operator: Path, members: MemberRoster | None, roster_key: bytes) -> None:
    """Keep a verified list of members in the operator's folder. A read-only folder causes only a warning."""
    from ..api.credentials import OperatorHome
    from ..api.known_members import remember_members

    if members is None:
        return
    try:
        remember_members(OperatorHome(operator), members, roster_key)
    except StoreError as error:
        echo(
            f"warning: no local copy of the members was kept, so review their roles at every signing: {error}", err=True
        )


def _describe_change(entry: DraftEntry) -> str:
    if entry.before is not None and entry.before.name != entry.name:
        return f"RENAMED, was {entry.before.name}"
    if entry.before is not None and entry.change == "new role":
        return f"new role, was {entry.before.role}"
    return entry.change or "unchanged"


def _list_role_notes(pending: Draft) -> list[str]:
    return [
        f"The server reports that {entry.name} has data. If that is true, pass --role {entry.name}=site."
        for entry in pending.listed
        if entry.offers_data and entry.role != "site"
    ]


def _format_draft(pending: Draft) -> str:
    rows = [(one.name, one.role, one.fingerprint, _describe_change(one)) for one in pending.listed]
    lines = [table(("SITE", "ROLE", "FINGERPRINT", "CHANGE"), rows), *_list_role_notes(pending)]
    if pending.in_force and not any(one.before for one in pending.listed):
        lines.append(f"roster {pending.version - 1} has no names or roles, so confirm them for every key")
    if pending.without_key:
        lines.append(
            f"no signing key, so excluded from secure aggregation and gossip: {', '.join(pending.without_key)}"
        )
    if pending.version > 1 and not pending.in_force:
        lines.append(f"roster {pending.version - 1} is NOT signed by this key, so every site is listed as new")
    return "\n".join(lines)
