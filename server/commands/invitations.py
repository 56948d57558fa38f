"""The work of ``foedus server invite``: choose the roster key, and create the invitations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ...core.files import write_private
from ...core.output import echo, emit, escape, format_time
from ...core.overwrite import check_output
from ...errors import ConfigError, RunStateError
from ...privacy.pki.certificates import read_identity
from ...privacy.pki.identity import Identity
from ...protos.v1.operations_pb2 import InviteRequest, ListSitesRequest
from ..api.credentials import OperatorHome
from ..api.known_members import pin_roster_key, read_pinned_roster_key
from ..api.operator import ask, invite
from ..storage.members import MemberState
from .roster_signing import (
    LOCAL_ROSTER_KEY,
    find_roster_key,
    find_server_home,
    is_signed_by,
    make_roster_key,
    public_roster_key,
    require_other_machine,
    show,
)


def print_invitation(home: OperatorHome, request: InviteRequest, key_file: Path | None, *, as_json: bool) -> None:
    """Create one invitation and print it. Raises like ``write_invitations``."""
    _check_names(home, [request])
    data = _create(home, request, _prepare(home, [request], key_file))
    emit(data, data["invitation"], as_json=as_json)
    command = "foedus site join INVITATION"
    if request.role != "site":
        command += f" --home {request.name}"
    echo(f"valid once, until {format_time(data['expires'])}; {request.name} runs: {command}", err=True)


def write_invitations(
    home: OperatorHome, requests: Sequence[InviteRequest], key_file: Path | None, *, overwrite: bool, as_json: bool
) -> None:
    """Write each member's invitation to the working directory. Create the roster key if the federation has none.

    Raises:
        ConfigError: A name is invalid or repeated, a file exists, the federation's roster key is elsewhere, or a new
            one would be on the server's machine. Nobody is invited.
        RunStateError: A member has joined already. Nobody is invited.
    """
    _check_names(home, requests)
    for request in requests:
        check_output(Path(f"{request.name}.invitation"), overwrite=overwrite)
    public = _prepare(home, requests, key_file)
    written = []
    for request in requests:
        data = _create(home, request, public) | {"file": f"{request.name}.invitation"}
        write_private(Path(data["file"]), f"{data.pop('invitation')}\n".encode())
        written.append(data)
    lines = (
        f"wrote {', '.join(one['file'] for one in written)}",
        f"Send each over a private channel. It is valid once, until {format_time(written[0]['expires'])}.",
        "Next: each member runs 'foedus site join', and then you run 'foedus roster sign --admit'",
    )
    emit(written, "\n".join(lines), as_json=as_json)


def _prepare(home: OperatorHome, requests: Sequence[InviteRequest], key_file: Path | None) -> bytes:
    """Return the public roster key. Only sites need it, so the server can invite its users."""
    if any(request.role == "site" for request in requests):
        return _provide_key(home, key_file)
    return b""


def _create(home: OperatorHome, request: InviteRequest, public: bytes) -> dict[str, Any]:
    invitation, expires = ask(home.folder, lambda stub: invite(stub, request, public))
    return {
        "name": request.name,
        "invitation": invitation.encode(),
        "expires": expires,
        "roster_key": invitation.roster_key.hex(),
    }


def _check_names(home: OperatorHome, requests: Sequence[InviteRequest]) -> None:
    """Refuse a bad list as a whole, because each new invitation cancels one that may have been sent already."""
    [(name, count)] = Counter(request.name for request in requests).most_common(1)
    if count > 1:
        raise ConfigError(f"{name!r:.70} is named twice", hint="give each member a name of its own")
    federation = read_identity(home.read_certificate()).federation
    members = ask(home.folder, lambda stub: stub.ListSites(ListSitesRequest()))
    joined = {(one.role, one.name) for one in members if one.state not in (MemberState.INVITED, MemberState.REVOKED)}
    for request in requests:
        member = Identity(federation, "site" if request.role == "site" else "operator", request.name)
        if (member.role, member.name) in joined:
            raise RunStateError(f"{member.name!r} has joined already", hint="leave it out, or revoke it first")


def _provide_key(home: OperatorHome, given: Path | None) -> bytes:
    """Return the public roster key, which is created if needed. It is pinned, so that later commands use no other."""
    path = given or find_roster_key(home)
    if given is None and not path.exists() and find_server_home(path):
        path = LOCAL_ROSTER_KEY
    if path.exists():
        _require_federations_key(home, path, public_roster_key(path, home))
        echo(f"using the roster key {escape(str(path))}", err=True)
    else:
        _require_federations_key(home, path, b"")
        require_other_machine(home)
        _create_key(path)
    public = public_roster_key(path, home)
    pin_roster_key(home, public)
    return public


def _require_federations_key(home: OperatorHome, path: Path, public: bytes) -> None:
    """Refuse a key if the federation has another one. ``public`` is empty for a key that is yet to be created."""
    problem = f"this federation already has a roster key, which is not at {path}"
    fix = "pass its file with --roster-key"
    if read_pinned_roster_key(home) not in (b"", public):
        raise ConfigError(problem, hint=f"{fix}; if it is lost, delete {home.pinned_roster_key}")
    roster = ask(home.folder, show)
    if roster is None:
        return
    if not public or not is_signed_by(roster, public, read_identity(home.read_certificate()).federation):
        raise ConfigError(problem, hint=f"{fix}; if it is lost, first sign the roster with a new key")


def _create_key(path: Path) -> None:
    if find_server_home(path):
        raise ConfigError(
            f"the roster key would be {path}, inside the server's home, so the server could add fake sites",
            hint="choose another path with --roster-key, ideally on another machine",
        )
    make_roster_key(path)
    echo(f"created {escape(str(path))}; back it up, and keep it where the server cannot read it", err=True)
