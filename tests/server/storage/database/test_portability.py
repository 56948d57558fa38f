"""Both back ends accept every statement of the server."""

import ast
import importlib
from pathlib import Path

from foedus.server.storage.database.statements import prepare
from psycopg.pq import ExecStatus

SERVER = Path(__file__).parents[4] / "server"
RUNNERS = ("execute", "executemany", "query", "find_by_prefix", "_find", "_list", "_select")
BOOLEAN = 16  # PostgreSQL's type id


def list_statements():
    """Yield each function that the server passes to the database as a statement, with its place."""
    for path in sorted(SERVER.rglob("*.py")):
        if "sqlalchemy" not in (source := path.read_text()):
            continue
        names = vars(
            importlib.import_module(".".join(("foedus", "server", *path.relative_to(SERVER).with_suffix("").parts)))
        )
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call) and getattr(call.func, "attr", "") in RUNNERS:
                for node in call.args[:2]:
                    if isinstance(node, ast.Lambda) or (isinstance(node, ast.Name) and node.id.startswith("_")):
                        yield f"{path.name}:{node.lineno}", eval(ast.unparse(node), names)  # noqa: S307


def test_both_back_ends_accept_every_statement(sqlite_store, postgres_store):
    statements, libpq = list(list_statements()), postgres_store.backend.connection.pgconn
    assert len(statements) > 100
    for place, statement in statements:
        for store in (sqlite_store, postgres_store):  # the planner checks the key of ON CONFLICT
            sql = prepare(statement, store.backend.dialect)
            assert store.query(f"EXPLAIN {sql.text}", *[None] * len(sql.names)), (place, sql)
        assert libpq.prepare(b"", sql.text.encode()).status == ExecStatus.COMMAND_OK
        described = libpq.describe_prepared(b"")
        assert BOOLEAN not in map(described.param_type, range(described.nparams)), (place, "compare a flag with 1")
        assert " LIKE " not in sql.text, (place, "it ignores case only in SQLite")
