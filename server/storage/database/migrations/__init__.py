"""Alembic revisions, which bring an existing database to ``schema.VERSION``. A new one is created from ``schema``.

A revision's id is the version that it produces. The version is stored where every release reads it, and not in
Alembic's own table, so that an earlier release refuses the database. A released revision never changes, and therefore
imports nothing from foedus.
"""

from __future__ import annotations

from pathlib import Path

import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations
from alembic.script import ScriptDirectory

from ..backend import Backend

FOLDER = Path(__file__).parent


def upgrade(backend: Backend, version: int) -> None:
    """Apply the revisions after ``version`` in one transaction."""
    revisions = ScriptDirectory(FOLDER, version_locations=[FOLDER]).walk_revisions()
    engine = sa.create_engine(backend.engine_url, creator=lambda: backend.connection, poolclass=sa.StaticPool)
    try:
        with engine.connect() as connection, Operations.context(MigrationContext.configure(connection)):
            connection.exec_driver_sql("BEGIN")
            for script in reversed(list(revisions)):
                if int(script.revision) > version:
                    script.module.upgrade()
                    backend.write_version(int(script.revision))
            connection.exec_driver_sql("COMMIT")
    except sa.exc.DBAPIError as error:
        raise error.orig or error from None
