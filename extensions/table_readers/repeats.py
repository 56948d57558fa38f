"""Refuse private work on a table whose person IDs repeat, until its ``person`` is named or declined."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from ...client_sdk.data.people.repeats import describe_repeated_ids, is_id_name
from ...client_sdk.policy.tables.options import get_setting, list_sources
from ...client_sdk.policy.tables.registered import TableEntry
from ...errors import ConfigError


def require_table_person(entry: TableEntry, home: Path) -> None:
    """Raise ConfigError if ``find_repeated_ids`` finds any. The message may go to the server, and the hint may not."""
    name, evidence = find_repeated_ids(entry, home)
    if evidence:
        raise ConfigError(
            "the table must name its person for differential privacy: give the column of patient IDs with "
            "--person COLUMN, or --person none to protect single rows",
            hint=f"in {entry.path}, {evidence}; use --person {shlex.quote(name)}, or person={name!r} or person=False "
            "in Python",
        )


def require_records_person(columns: Mapping[str, Iterable[Any]]) -> None:
    """Do the same for the columns of ``[records]``, which has no ``person``."""
    for name in filter(is_id_name, columns):
        if evidence := describe_repeated_ids(name, columns[name]):
            raise ConfigError(
                "[records] in site.toml must name its person for differential privacy: set person to the column of "
                "patient IDs, or person = false to protect single records",
                hint=evidence,
            )


def find_repeated_ids(entry: TableEntry, home: Path) -> tuple[str, str]:
    """Return the name and a description of a column of repeated person IDs, unless the table settles its ``person``."""
    if entry.person is None:
        with suppress(OSError):  # the reader reports it
            path = (home / entry.path).absolute()
            status = path.stat()
            return _search_file(entry.model_dump_json(), path, (status.st_ino, status.st_size, status.st_ctime_ns))
    return "", ""


@lru_cache(maxsize=32)
def _search_file(entry_json: str, path: Path, _version: tuple[int, ...]) -> tuple[str, str]:
    from .reader import list_columns, read_table  # needs pyarrow

    entry = TableEntry.model_validate_json(entry_json)
    options, names = entry.options, list[str]()
    with suppress(ConfigError):  # the reader reports it
        headers = [get_setting(options.rename, name) or name for name in list_sources(options, entry.columns)]
        names = list_columns(path, options, headers)
    # A column such as "subject" that is open to queries is a category.
    for name in (one for one in names if is_id_name(one, certain=entry.has_columns([one]))):
        as_text = options.model_copy(update={"types": options.types | {name: "text"}})
        with suppress(ConfigError):
            table = read_table(path, list(dict.fromkeys([*entry.columns, name])), as_text, isolated=True)
            if evidence := describe_repeated_ids(name, table.values(name)):
                return name, evidence
    return "", ""
