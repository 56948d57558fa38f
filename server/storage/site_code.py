"""Storage of the code with which each site works on a run. Only a change adds a row."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from ...protos.messages import TaskCode
from .database import Row, Store

REQUIRED = ""  # in place of a site, for the code that a plan with ``cohort.same_code`` requires


@dataclass(frozen=True, slots=True)
class CodePeriod:
    """A site's code from ``first_round`` until its next period."""

    first_round: int
    code: TaskCode


def load_code(store: Store, run: str) -> Mapping[str, Sequence[CodePeriod]]:
    """Return the periods of each site of a run, in order."""

    def load() -> dict[str, list[CodePeriod]]:
        periods: dict[str, list[CodePeriod]] = {}
        for row in store.query("SELECT * FROM site_code WHERE run = ? AND site <> '' ORDER BY site, first_round", run):
            periods.setdefault(row["site"], []).append(CodePeriod(row["first_round"], _read_code(row)))
        return periods

    return store.cache.get("site_code", run, load)


def find_code(store: Store, run: str, site: str, round: int) -> TaskCode | None:
    """Return a site's code in a round, if it is known."""
    sql = "SELECT * FROM site_code WHERE run = ? AND site = ? AND first_round <= ? ORDER BY first_round DESC LIMIT 1"
    return next(map(_read_code, store.query(sql, run, site, round)), None)


def save_code(store: Store, run: str, round: int, by_site: Mapping[str, TaskCode]) -> None:
    """Record the sites' code from a round on. It replaces what they have reported for that round or a later one."""
    sql = "SELECT * FROM site_code WHERE run = ? AND site = ? ORDER BY first_round DESC LIMIT 1"
    changed = {}
    for site, code in by_site.items():
        if [*map(_read_code, store.query(sql, run, site))] != [code]:
            changed[site] = code
    if not changed:
        return
    with store.transaction(f"recording the code of run {run}") as db:
        for site, code in changed.items():
            db.execute("DELETE FROM site_code WHERE run = ? AND site = ? AND first_round >= ?", (run, site, round))
            if [*map(_read_code, db.execute(sql, (run, site)))] != [code]:
                values = run, site, round, code.sha256, json.dumps(dict(code.libraries))
                db.execute("INSERT INTO site_code VALUES (?, ?, ?, ?, ?)", values)


def forget_code(store: Store, run: str, keep: Collection[str]) -> None:
    """Delete the code of a run's other sites."""
    if others := load_code(store, run).keys() - {*keep}:
        with store.transaction(f"forgetting the code of absent sites of run {run}") as db:
            db.executemany("DELETE FROM site_code WHERE run = ? AND site = ?", [(run, site) for site in others])


def _read_code(row: Row) -> TaskCode:
    return TaskCode(row["sha256"], tuple(json.loads(row["libraries"]).items()))
