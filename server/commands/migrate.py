"""``foedus server migrate``, and the options that it shares with ``foedus server init``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core.clock import SystemClock
from ...core.output import echo, emit, enter_home, escape, json_option
from ...errors import ConfigError

if TYPE_CHECKING:
    from ..hosting.migration import Migration


def hosting_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--database``, ``--storage`` and ``--standby-address``."""
    command = click.option(
        "--standby-address",
        multiple=True,
        metavar="ADDRESS",
        help="Address of a standby server, which needs --database and --storage. Repeatable.",
    )(command)
    for name, text in (
        ("storage", "s3://, az:// or gs:// URL of an empty prefix for models and updates."),
        ("database", "postgresql:// URL of an empty database."),
    ):
        variable = f"FOEDUS_{name.upper()}_URL"
        text += f" Set {variable} instead to keep credentials off the command line."
        command = click.option(f"--{name}", metavar="URL", envvar=variable, help=text)(command)
    return command


def refuse_url(home: Path) -> None:
    """Raise ConfigError if HOME is a URL whose option was forgotten. Other errors would repeat its password."""
    if home.parts and home.parts[0] in ("postgresql:", "postgres:", "postgresql+psycopg:", "s3:", "az:", "gs:"):
        raise ConfigError("HOME must be a folder, not a URL", hint="put --database or --storage before the URL")


@click.command()
@click.argument(
    "home",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="FOEDUS_SERVER",
    default=Path("foedus-server"),
    callback=enter_home,
)
@hosting_options
@json_option
def migrate(
    home: Path, database: str | None, storage: str | None, standby_address: tuple[str, ...], as_json: bool
) -> None:
    """Move HOME's state to PostgreSQL and an object store.

    Stop the server first. The database and the files can be moved together or one at a time. The copy is verified
    before server.toml is changed. If the command is interrupted, run it again.
    """
    from ..config import ServerHome
    from ..hosting.migration import migrate_home

    refuse_url(home)
    done = migrate_home(
        ServerHome(home),
        SystemClock(),
        database=database,
        storage=storage,
        other_addresses=standby_address,
        on_step=lambda step: None if as_json else echo(escape(step), err=True),
    )
    data = {
        "home": str(home),
        "database": done.database or None,
        "storage": done.storage or None,
        "rows": done.rows,
        "files": done.num_files,
        "bytes": done.num_bytes,
        "audit_entries": done.audit_entries,
        "audit_digest": done.audit_digest,
        "missing": done.missing,
        "obsolete": [str(path) for path in done.obsolete],
    }
    emit(data, "\n".join(map(escape, _summarise(done, home))), as_json=as_json)


def _summarise(done: Migration, home: Path) -> list[str]:
    rows = f" ({sum(done.rows.values())} rows copied and verified)" if done.rows else ""
    files = f" ({done.num_files} files, {done.num_bytes / 1e6:.1f} MB, copied and verified)" if done.num_files else ""
    lines = [
        f"database: {done.database or 'SQLite, in the home'}{rows}",
        f"files: {done.storage or 'in the home'}{files}",
        f"audit log: {done.audit_entries} entries, hash chain intact",
        *(f"warning: the home no longer has {name}, a model of an ended run" for name in done.missing),
    ]
    if done.obsolete:
        lines.append("The old database can no longer be served, but it contains DP noise seeds.")
        lines.append(f"Delete it once the server runs: {done.obsolete[0]}*")
    if not done.storage:
        lines.append("Keep the rest of the folder 'state': it has the only copy of the models.")
    elif not done.database:
        lines.append("Keep the folder 'state': it has the only copy of the database.")
    return [*lines, f"Next: foedus server up {home}"]
