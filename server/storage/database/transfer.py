"""Transfer of the tables between two databases."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from sqlalchemy import Table, select, tuple_
from sqlalchemy.schema import DropTable

from .backend import Row
from .schema import METADATA
from .statements import given, prepare
from .store import Store

_BATCH_ROWS: Final = 200


def read_rows(store: Store, table: Table) -> Iterator[Row]:
    """Yield a table's rows in key order, which is the same on both back ends. Use a snapshot if there is a writer."""
    key = table.primary_key.columns
    first = select(table).order_by(*key).limit(_BATCH_ROWS)
    following = prepare(first.where(tuple_(*key) > tuple_(*given(*key.keys()).values())), store.backend.dialect)
    rows = store.query(first)
    while rows:
        yield from rows
        rows = store.query(following, **rows[-1])


def copy_tables(source: Store, target: Store) -> dict[str, int]:
    """Copy all rows into empty tables in one transaction, and return the number of rows of each table."""
    counts = {}
    with target.transaction("copying the database") as db:
        for table in METADATA.sorted_tables:
            insert = prepare(table.insert().values(given(*table.c.keys())), target.backend.dialect)
            rows, counts[table.name] = map(dict, read_rows(source, table)), 0
            while batch := list(islice(rows, _BATCH_ROWS)):
                db.executemany(insert, batch)
                counts[table.name] += len(batch)
    return counts


def drop_tables(store: Store) -> None:
    """Delete the schema with all of its rows, so that the database is empty again. Other tables are kept."""
    with store.transaction("deleting the tables") as db:
        for table in reversed(METADATA.sorted_tables):
            db.execute(DropTable(table, if_exists=True))
        store.backend.write_version(0)
