"""Storage of the code with which each site works on a run. Only a change adds a row."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sqlalchemy import bindparam

from ...protos.messages import TaskCode
from .database import Row, Store, matching
from .database.schema import SITE_CODE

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
        for row in store.select(SITE_CODE, run=run):
            if row["site"] != REQUIRED:
                periods.setdefault(row["site"], []).append(CodePeriod(row["first_round"], _read_code(row)))
        return periods

    return store.cache.get("site_code", run, load)


def find_code(store: Store, run: str, site: str, round: float = math.inf) -> TaskCode | None:
    """Return a site's code in a round or else its latest, if that is known."""
    begun = [row for row in store.select(SITE_CODE, run=run, site=site) if row["first_round"] <= round]
    return _read_code(begun[-1]) if begun else None


def save_code(store: Store, run: str, round: int, by_site: Mapping[str, TaskCode]) -> None:
    """Record the sites' code from a round on. It replaces what they have reported for that round or a later one."""
    changed = {site: code for site, code in by_site.items() if find_code(store, run, site) != code}
    if not changed:
        return
    with store.transaction(f"recording the code of run {run}") as db:
        for site, code in changed.items():
            db.execute(
                lambda: SITE_CODE.delete().where(
                    matching(SITE_CODE, "run", "site"), SITE_CODE.c.first_round >= bindparam("round")
                ),
                run=run,
                site=site,
                round=round,
            )
            if find_code(store, run, site) != code:
                libraries = json.dumps(dict(code.libraries))
                db.insert(SITE_CODE, run=run, site=site, first_round=round, sha256=code.sha256, libraries=libraries)


def forget_code(store: Store, run: str, keep: Collection[str]) -> None:
    """Delete the code of a run's other sites."""
    if others := load_code(store, run).keys() - {*keep}:
        with store.transaction(f"forgetting the code of absent sites of run {run}") as db:
            for site in others:
                db.delete(SITE_CODE, run=run, site=site)


def _read_code(row: Row) -> TaskCode:
    return TaskCode(row["sha256"], tuple(json.loads(row["libraries"]).items()))
