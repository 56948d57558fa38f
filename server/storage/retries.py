"""Storage of a round's retry state. It is part of the audit log, so retry limits survive a server restart."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from sqlalchemy import BigInteger, Select, bindparam, cast, select

from ...protos.messages import Work
from .audit_log import append_event, concerns_run, in_history_of_run
from .database import Store, json_value, matching
from .database.schema import EVENTS


@dataclass(frozen=True, slots=True)
class RetryState:
    """The failures of a round since it opened or closed, or since the operator last resumed or amended the run.

    Attributes:
        since: Unix time of the first failure.
        count: Number of failures.
        permanent: Number of failures that waiting is not expected to fix.
        charged: Number of failures that cost a site privacy budget.
        sites: The sites that caused the latest failure.
        epsilons: Each site's ε at its latest charged failure.
    """

    since: float
    count: int = 0
    permanent: int = 0
    charged: int = 0
    sites: tuple[str, ...] = ()
    epsilons: Mapping[str, float] = field(default_factory=dict)


def save_retry_state(store: Store, now: float, run: str, number: int, state: RetryState) -> None:
    """Record the retry state after a failure."""
    with store.transaction(f"recording a failure in round {number} of run {run}") as db:
        append_event(db, now, "round_delayed", {"run": run, "round": number, **asdict(state)})


def load_retry_state(store: Store, run: str, number: int) -> RetryState | None:
    """Return the retry state of a run's newest round, or None if it has no failure."""
    rows = store.query(
        lambda: (
            select(EVENTS.c.name, EVENTS.c.fields)
            .where(EVENTS.c.name.in_(("round_delayed", "round_closed", "run_running", "run_amended")), concerns_run())
            .order_by(EVENTS.c.seq.desc())
            .limit(1)
        ),
        run=run,
    )
    if not rows or rows[0]["name"] != "round_delayed":
        return None
    fields = json.loads(rows[0]["fields"])
    if (fields.pop("run"), fields.pop("round")) != (run, number):
        return None
    fields.pop("actor", None)
    return RetryState(**fields | {"sites": tuple(fields["sites"])})


def list_culprits(store: Store, run: str, number: int) -> list[tuple[str, ...]]:
    """Return the sites that caused each failure of a round, newest first."""
    return [tuple(fields["sites"]) for fields in _list_entries(store, "round_delayed", run, number)]


def list_past_uploaders(store: Store, work: Work) -> set[str]:
    """Return the sites whose response to ``work`` was accepted in any attempt."""
    return set(_list_sites(store, "work_accepted", work))


def count_refusals(store: Store, work: Work) -> Counter[str]:
    """Return how often each site has refused or failed ``work``."""
    return Counter(_list_sites(store, "work_refused", work))


def _list_sites(store: Store, event: str, work: Work) -> list[str]:
    entries = _list_entries(store, event, work.run, work.round)
    return [fields["site"] for fields in entries if fields.get("phase") == work.phase]


def _list_entries(store: Store, name: str, run: str, number: int) -> list[dict[str, Any]]:
    """Return the fields of a round's entries with this name, newest first."""
    return [json.loads(fields) for (fields,) in store.query(_select_entries, name=name, run=run, round=number)]


def _select_entries() -> Select[str]:
    in_round = cast(json_value(EVENTS.c.fields, "round"), BigInteger) == bindparam("round")
    found = select(EVENTS.c.fields).where(matching(EVENTS, "name"), in_history_of_run(), in_round)
    return found.order_by(EVENTS.c.seq.desc())
