"""``foedus server backup`` and ``foedus server restore``."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...core.clock import SystemClock
from ...core.output import emit, enter_home, escape, force_option, format_time, json_option, table
from ...errors import FoedusError

if TYPE_CHECKING:
    from ..config import ServerHome
    from ..hosting.backup.restore import Restored

_file_argument = click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
_home_argument = click.argument(
    "home",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="FOEDUS_SERVER",
    default=Path("foedus-server"),
    callback=enter_home,
)


@click.command()
@_file_argument
@_home_argument
@force_option
@json_option
def backup(file: Path, home: Path, overwrite: bool, as_json: bool) -> None:
    """Write a verified backup of HOME to the new FILE.

    This works while the server is running. FILE contains the federation's private keys and is not encrypted.
    """
    from ..config import ServerHome
    from ..hosting.backup.snapshot import create_backup

    written = create_backup(ServerHome(home), file, SystemClock(), overwrite=overwrite)
    data = {
        "file": str(file),
        **asdict(written.header),
        "files": written.num_files,
        "bytes": written.num_bytes,
        "audit_digest": written.audit_digest,
        "missing": written.missing,
    }
    text = (
        f"wrote and verified {escape(str(file))}: {written.num_files} files, {written.num_bytes / 1e6:.1f} MB\n"
        "It contains the certificate authority's key and DP noise seeds, and only its owner can read it. "
        "Encrypt it before you store it elsewhere."
    )
    text += "".join(f"\nwarning: the home no longer has {name}, a model of an ended run" for name in written.missing)
    emit(data, text, as_json=as_json)


@click.command()
@_file_argument
@_home_argument
@json_option
def restore(file: Path, home: Path, as_json: bool) -> None:
    """Verify the backup FILE and restore it into HOME.

    HOME must be new or empty. Unfinished runs continue at the next 'foedus server up'. Changes to members and rosters
    since the backup must be repeated. The restored home uses SQLite and local files, wherever the original's were.
    """
    from ..config import ServerHome
    from ..hosting.backup.restore import restore_backup

    restored = restore_backup(file, ServerHome(home), SystemClock())
    header, steps = restored.header, _list_next_steps(restored, ServerHome(home))
    data = {
        "home": str(home),
        **asdict(header),
        "runs": restored.runs,
        "members": restored.members,
        "roster_version": restored.roster_version,
        "cancelled_invitations": restored.invitations,
        "failed_queries": restored.queries,
        "next_steps": steps,
    }
    lines = (
        f"restored {escape(header.federation)} as of {format_time(header.created)} to {escape(str(home))}",
        table(
            ("NAME", "ROLE", "STATE"),
            [(m["name"], m["operator_role"] or m["role"], m["state"]) for m in restored.members],
        ),
        "Next:",
        *(f"- {escape(step)}" for step in steps),
    )
    emit(data, "\n".join(lines), as_json=as_json)


def _list_next_steps(restored: Restored, home: ServerHome) -> list[str]:
    from ...privacy.pki.certificates import expires
    from ..api.credentials import OperatorHome

    steps = []
    with suppress(FoedusError):  # the operator's folder may be kept elsewhere
        if expires(OperatorHome(home.operator).read_certificate()) <= time.time():
            steps.append(f"The operator's certificate has expired: foedus server operator {home.folder}")
    steps += [
        f"Make sure that the old server is off, then start this one: foedus server up {home.folder}",
        "Revoke or suspend again the members that were revoked or suspended since the backup.",
        "Repeat the changes of operators' roles since the backup.",
        "Invite again the members that joined since the backup.",
    ]
    if restored.invitations:
        steps.append(f"Replace the unused invitations, which were cancelled: {', '.join(restored.invitations)}")
    if restored.roster_version:
        steps.append(
            f"If you have signed a roster after version {restored.roster_version}, sign a higher version than any "
            "before: foedus roster sign --version NUMBER"
        )
    if restored.queries:
        steps.append(f"Submit again the queries that were unfinished: {', '.join(restored.queries)}")
    steps += [f"Check how the run continues: foedus run show {run}" for run in restored.runs]
    return steps
