"""The server's database: one schema and one set of queries in SQLAlchemy Core, on SQLite or PostgreSQL."""

from .backend import Backend, Cursor, Row
from .connection import Connection
from .statements import Upsert, given, json_members, json_value, matching
from .store import Store, open_backend, open_store, select_by_prefix

__all__ = [
    "Backend",
    "Connection",
    "Cursor",
    "Row",
    "Store",
    "Upsert",
    "given",
    "json_members",
    "json_value",
    "matching",
    "open_backend",
    "open_store",
    "select_by_prefix",
]
