"""The committee in ``foedus roster sign`` and ``show``: its display, and the operator's own copy of it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ...core.files import storage_errors, write_private
from ...core.output import echo, table
from ...errors import ConfigError, ProtocolError, StoreError
from ...privacy.committee.limits import TRUST_MODEL
from ...privacy.committee.roster import MAX_COMMITTEE_ROSTER_BYTES, NUM_MEMBERS, Candidate, CommitteeRoster
from .roster_signing import Draft, Published, ReportedSite

Rows = list[dict[str, Any]]
_NO_SUBSTITUTE = "Without a substitute, rounds wait for any member that fails. A host without data can be one."


def read_copy(key_file: Path) -> CommitteeRoster | None:
    """Read the last committee signed on this machine, which is kept beside the roster key. Checks no signature.

    Raises:
        ConfigError: The file is damaged.
        StoreError: It cannot be read.
    """
    path = _copy_path(key_file)
    if not path.exists():
        return None
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        data = file.read(MAX_COMMITTEE_ROSTER_BYTES + 1)
    try:
        return CommitteeRoster.from_bytes(data)
    except ProtocolError as error:
        raise ConfigError(f"{path}: {error}", hint="delete the file and review the committee when you sign") from None


def save_copy(key_file: Path, committee: CommitteeRoster) -> None:
    """Keep a committee beside the roster key. A read-only folder causes only a warning."""
    try:
        write_private(_copy_path(key_file), committee.to_bytes())
    except StoreError as error:
        echo(f"warning: no local copy of the committee was kept, so review it at every signing: {error}", err=True)


def _copy_path(key_file: Path) -> Path:
    return key_file.with_name(f"{key_file.name}.committee")


def describe_proposed(pending: Draft) -> Rows:
    """List the draft's candidates, each with its change since the current committee, followed by those removed."""
    before = pending.current_committee.candidates if pending.current_committee else ()
    after = pending.committee.candidates if pending.committee else ()
    changes = {candidate: "" if candidate in before else "new" for candidate in after}
    rows = _describe(after, "change", changes)
    return rows + [_row(old, "", {"change": "gone"}) for old in before if old not in after]


def format_proposed(pending: Draft, *, is_chosen: bool = False) -> str:
    """Format the draft's committee for review before signing. ``is_chosen`` says that the operator named candidates."""
    if pending.committee is None:
        return "no committee"
    rows, candidates = describe_proposed(pending), pending.committee.candidates
    lines = [_format_table([row | {"change": row["change"] or "unchanged"} for row in rows], "change")] if rows else []
    if not candidates:
        return "\n".join([*lines, f"no committee: {pending.committee.reason}"])
    lines.insert(0, 'Committee, only for plans with protection "committee", or with "auto" and a robust rule:')
    lines.append(TRUST_MODEL)
    if any(candidate.is_server for candidate in candidates):
        lines.append("The server is a candidate: in such a plan, it and any other candidate can read every update.")
    if is_chosen and len(candidates) == NUM_MEMBERS:
        lines.append(_NO_SUBSTITUTE)
    if unused := sorted(set(pending.hosts) - {candidate.name for candidate in candidates}):
        lines.append(f"The server reports no task at {', '.join(unused)}; --member NAME adds a host to the committee.")
    return "\n".join(lines)


def describe_published(published: Published, sites: Sequence[ReportedSite]) -> Rows:
    """List the published candidates, each with its state according to the server."""
    states = {site.public_key: site.state.value for site in sites}
    candidates = published.committee.candidates if published.committee else ()
    server_state = {published.server_key: "active"}
    return _describe(
        candidates,
        "state",
        {one: (server_state if one.is_server else states).get(one.signing_key, "unknown") for one in candidates},
    )


def format_published(rows: Rows, signature: str) -> str:
    """Format the result of ``describe_published``. ``signature`` says who signed the list."""
    if not rows:
        return "no committee: 'foedus roster sign' proposes one or explains why it cannot"
    lines = [f"committee, {signature}", _format_table(rows, "state"), TRUST_MODEL]
    if len(rows) == NUM_MEMBERS:
        lines.append(_NO_SUBSTITUTE)
    if inactive := [row["name"] for row in rows if row["state"] != "active"]:
        lines.append(f"{', '.join(inactive)} cannot serve: run 'foedus roster sign' to update the committee")
    return "\n".join(lines)


def _describe(candidates: Sequence[Candidate], column: str, values: Mapping[Candidate, str]) -> Rows:
    return [
        _row(candidate, "member" if index < NUM_MEMBERS else "substitute", {column: values[candidate]})
        for index, candidate in enumerate(candidates)
    ]


def _row(candidate: Candidate, role: str, more: dict[str, str]) -> dict[str, Any]:
    return {"name": candidate.name, "role": role, "key_id": candidate.id.hex(), **more}


def _format_table(rows: Rows, column: str) -> str:
    cells = [(row["name"], row["role"], row["key_id"], row[column]) for row in rows]
    return table(("CANDIDATE", "ROLE", "KEY", column.upper()), cells)
