r"""Statements in SQLAlchemy Core, compiled once for each back end.

Pass a statement as a function without arguments, and its values by name::

    store.query(lambda: select(ROUNDS).where(matching(ROUNDS, "run", state="committed")), run=run)

The function is called once, so it can use no local variable. Its constants become part of the SQL. A statement that is
not in a function is compiled at each use, which suits rare ones. A string is the SQL of one back end, with positional
values.

The back ends run the compiled SQL themselves. SQLAlchemy's engine takes 13 µs instead of 3 for a statement that was
built once, and would send each statement of a transaction to PostgreSQL in a round trip of its own.

Use ``order_by`` whenever the order matters, and not on a column with NULLs. Avoid ``like``, which ignores case only in
SQLite.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from types import CodeType, FunctionType
from typing import Any, Final

from sqlalchemy import (
    BindParameter,
    ClauseElement,
    ColumnElement,
    Dialect,
    FromClause,
    FunctionElement,
    Select,
    Table,
    TableValuedAlias,
    Text,
    and_,
    bindparam,
    literal_column,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

# A stored document may contain NaN or Infinity, and an entry of the audit log cannot be rewritten. SQLite before 3.42
# rejects the whole document for that.
_AS_SQLITE_JSON: Final = "CASE WHEN instr({0}, 'NaN') + instr({0}, 'Infinity') THEN repair_json({0}) ELSE {0} END"
# So does PostgreSQL, and also for one NUL or lone surrogate. It cannot cast 1e999. The first pattern keeps escaped
# backslashes and surrogate pairs.
_AS_JSON: Final = (
    r"CASE WHEN strpos({0}, '\u') + strpos({0}, 'NaN') + strpos({0}, 'Infinity') + strpos({0}, '1e999') = 0 "
    r"THEN {0} ELSE "
    r"regexp_replace(regexp_replace({0}, '(\\\\|\\ud[89ab]..\\ud[c-f]..)|\\u(?:0000|d[89a-f]..)', '\1', 'g'), "
    r"'([:,[] ?)(?:NaN|-?Infinity|-?1e999)(?=[],}}])', '\1null', 'g') END::json"
)


@dataclass(frozen=True, slots=True)
class Upsert:
    """An INSERT that applies ``changes`` instead if the primary key exists, and the existing row meets ``where``.

    ``values`` are by column, or a query for all columns. SQLAlchemy has a separate class for each back end.
    """

    table: Table
    values: Mapping[str, Any] | Select[Any]
    changes: Mapping[str, Any] | None = None
    where: ColumnElement[bool] | None = None

    def build(self, dialect: str) -> Any:
        """Return the statement for a back end."""
        insert = import_module(f"sqlalchemy.dialects.{dialect}").insert(self.table)
        if isinstance(self.values, Select):
            insert = insert.from_select(self.table.c.keys(), self.values)
        else:
            insert = insert.values(self.values)
        if not self.changes:
            return insert.on_conflict_do_nothing()
        return insert.on_conflict_do_update(index_elements=self.table.primary_key, set_=self.changes, where=self.where)


@dataclass(frozen=True, slots=True)
class Sql:
    """A compiled statement.

    Attributes:
        names: The names of its parameters, in order.
        writes: The table that it changes, "" for a query, or None if that is unknown.
    """

    text: str
    names: Sequence[str] = ()
    writes: str | None = None

    def bind(self, values: Mapping[str, object]) -> list[object]:
        """Return the values of the parameters, in order."""
        return [values[name] for name in self.names]


Statement = Callable[[], ClauseElement | Upsert] | ClauseElement | Upsert | Sql | str

# By the identity of a function's code, which each entry keeps alive.
_compiled: dict[tuple[int, str], tuple[Sql, CodeType]] = {}


def prepare(statement: Statement, dialect: str) -> Sql:
    """Compile a statement for the back end "sqlite" or "postgresql"."""
    if isinstance(statement, FunctionType):
        key = id(statement.__code__), dialect
        if key not in _compiled:
            if statement.__closure__ or statement.__defaults__:
                raise TypeError(f"the statement in {statement.__qualname__} uses a local variable; pass it by name")
            _compiled[key] = prepare(statement(), dialect), statement.__code__
        return _compiled[key][0]
    if isinstance(statement, Sql):
        return statement
    if isinstance(statement, str):
        return Sql(statement)
    built: Any = statement.build(dialect) if isinstance(statement, Upsert) else statement
    compiled = built.compile(dialect=_make_dialect(dialect))
    writes = built.table.name if built.is_dml else "" if built.is_select else None
    return Sql(str(compiled), tuple(getattr(compiled, "positiontup", ())), writes)


def given(*names: str) -> dict[str, BindParameter[Any]]:
    """Return the values that set each of these columns to the parameter of its name."""
    return {name: bindparam(name) for name in names}


def matching(table: FromClause, /, *names: str, **values: object) -> ColumnElement[bool]:
    """Return the condition that columns equal the parameters of their names, and others a value or one of a tuple."""
    pairs = ((table.c[name], value) for name, value in (given(*names) | values).items())
    return and_(*(column.in_(value) if isinstance(value, tuple) else column == value for column, value in pairs))


class _JsonValue(FunctionElement[str]):
    type = Text()


class _JsonMembers(FunctionElement[Any]):
    name = "members"


def json_value(column: ColumnElement[Any], *path: str) -> ColumnElement[str]:
    """Return a value inside a JSON column. It is text on PostgreSQL, so cast a number."""
    return _JsonValue(column, *map(literal_column, path))


def json_members(column: ColumnElement[Any]) -> TableValuedAlias:
    """Return the table of the ``key`` and ``value`` of a JSON object's members. Cast a value that is a number."""
    return _JsonMembers(column).table_valued("key", "value")


@compiles(_JsonValue)
@compiles(_JsonMembers)
def _compile_json(element: FunctionElement[Any], compiler: SQLCompiler, **_options: Any) -> str:
    column, *path = map(compiler.process, element.clauses)
    if compiler.dialect.name == "sqlite":
        document = _AS_SQLITE_JSON.format(column)
        return f"json_extract({document}, '$.{'.'.join(path)}')" if path else f"json_each({document})"
    document = _AS_JSON.format(column)
    return f"({document} #>> '{{{','.join(path)}}}')" if path else f"json_each_text({document})"


@cache
def _make_dialect(name: str) -> Dialect:
    base = import_module(f"sqlalchemy.dialects.{name}.base")
    dialect: Dialect = base.SQLiteDialect() if name == "sqlite" else base.PGDialect(paramstyle="numeric_dollar")

    class Compiler(dialect.statement_compiler):  # type: ignore[misc,name-defined]
        def visit_bindparam(self, parameter: BindParameter[Any], **options: Any) -> Any:
            return super().visit_bindparam(parameter, **options | {"literal_binds": not parameter.required})

    dialect.statement_compiler = Compiler
    return dialect
