"""The blobs that runs still need, and the removal of the others.

Every run keeps the state of its last committed round, from which it can be extended. A run that is live or has failed
also keeps the models that await evaluation and, if it is asynchronous, older models and states: sites may have yet to
download them, and FedAsync needs the base model of each update that is not yet aggregated.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from sqlalchemy import ColumnElement, CompoundSelect, Select, bindparam, case, func, or_, select, union_all

from .audit_log import read_head
from .blobs import Blobs
from .database import Store, json_value, matching
from .database.schema import BASE_BLOBS, EVENTS, MAXIMISED_RUNS, MODEL_PATCHES, PARTICIPATIONS, ROUNDS, RUNS
from .records import ALIVE, RunState

_OPEN = ("collecting", "closed")


def map_needed_blobs(store: Store, run: str | None = None) -> dict[str, set[str]]:
    """Return the digests that each run needs, or only those of one run. A deleted run is left out."""
    if run is None:
        rows = store.query(_select_needed)
    else:
        rows = store.query(lambda: _select_needed(matching(RUNS, "id")), id=run)
    needed: dict[str, set[str]] = {}
    for id, *digests in rows:
        needed.setdefault(id, set()).update(filter(None, digests))
    return needed


class BlobCollector:
    """Removes the blobs that no run needs. Only the first call reads all runs and lists all blobs.

    Runs can share a blob, so it counts the runs that need each. It reads a run again while that is live, and whenever
    the audit log has a new entry about it. A run that is not live must therefore gain no blob without such an entry.
    """

    def __init__(self, store: Store, blobs: Blobs) -> None:
        self._store, self._blobs = store, blobs
        self._needed: dict[str, set[str]] = {}
        self._num_runs: Counter[str] = Counter()
        self._seen: int | None = None  # the last audit log entry that the counts allow for

    def collect(self) -> None:
        """Remove the blobs that have become obsolete, after the next flush."""
        head = read_head(self._store)[0]
        if self._seen is None:
            self._needed = map_needed_blobs(self._store)
            self._num_runs = Counter(sha256 for digests in self._needed.values() for sha256 in digests)
            self._blobs.keep_only(self._num_runs.keys())
        else:
            for (run,) in self._store.query(_select_changed_runs, after=self._seen):
                self._read_again(run)
            self._blobs.remove_candidates(self._num_runs.keys())
        self._seen = head

    def _read_again(self, run: str) -> None:
        now, before = map_needed_blobs(self._store, run).get(run, set()), self._needed.get(run, set())
        self._needed[run] = now
        self._num_runs.update(now - before)
        self._num_runs.subtract(before - now)
        for sha256 in before - now:
            if not self._num_runs[sha256]:
                del self._num_runs[sha256]
                self._blobs.candidates.add(sha256)


def _select_changed_runs() -> CompoundSelect[str]:
    run = json_value(EVENTS.c.fields, "run")
    mentioned = select(run).where(EVENTS.c.seq > bindparam("after"), EVENTS.c.name != "work_accepted", run.is_not(None))
    return select(RUNS.c.id).where(matching(RUNS, state=ALIVE)).union(mentioned)


def _select_needed(*conditions: ColumnElement[bool]) -> CompoundSelect[*tuple[Any, ...]]:
    """Return a query for rows of a run's id and three digests, each of which may be NULL."""
    listed = select(RUNS.c.id, RUNS.c.state, RUNS.c.plan_json).where(RUNS.c.deletion == "", *conditions).cte("listed")
    run, round, patch, part, other = listed.c, ROUNDS.c, MODEL_PATCHES.c, PARTICIPATIONS.c, ROUNDS.alias("other").c

    def pick(owner: ColumnElement[str], *digests: ColumnElement[str]) -> Select[*tuple[Any, ...]]:
        return select(run.id, *(digests * 3)[:3]).where(owner == run.id)

    last = select(func.max(other.number)).where(other.run == run.id).correlate(listed)
    is_last = round.number == last.scalar_subquery()
    is_newest = round.number == last.where(other.model_sha256.is_not(None)).scalar_subquery()
    is_resumable = run.state.in_((*ALIVE, RunState.FAILED))
    open_numbers = select(other.number).where(other.run == run.id, other.state.in_(_OPEN)).correlate(listed)
    is_buffered = (part.verdict == "accepted") & or_(part.combined_in.is_(None), part.combined_in.in_(open_numbers))
    newest_patch = MODEL_PATCHES.alias("newest")
    return union_all(
        pick(RUNS.c.id, RUNS.c.initial_sha256, RUNS.c.best_sha256),
        pick(MAXIMISED_RUNS.c.run, MAXIMISED_RUNS.c.best_sha256),
        pick(BASE_BLOBS.c.run, BASE_BLOBS.c.sha256),
        pick(round.run, round.base_sha256, func.coalesce(round.aggregator_sha256, round.base_aggregator_sha256)).where(
            is_last, round.model_sha256.is_(None)
        ),
        pick(round.run, round.model_sha256, round.optimizer_sha256, round.aggregator_sha256).where(is_newest),
        pick(round.run, patch.patch_sha256).where(
            is_newest, patch.run == run.id, matching(newest_patch, run=run.id, model_sha256=round.model_sha256)
        ),
        pick(round.run, patch.residual_sha256).where(
            is_newest, matching(MODEL_PATCHES, run=run.id, round=round.number, model_sha256=round.model_sha256)
        ),
        pick(round.run, round.base_sha256, round.base_optimizer_sha256, round.base_aggregator_sha256).where(
            round.state.in_(_OPEN)
        ),
        pick(round.run, round.model_sha256).where(is_resumable, round.state == "committed"),
        pick(round.run, round.base_sha256, round.base_aggregator_sha256).where(
            is_resumable,
            json_value(run.plan_json, "coordinator") == "asynchronous",
            matching(PARTICIPATIONS, run=run.id, round=round.number),
            part.phase == case((round.protection == "none", "train"), else_="prepare"),
            or_(part.verdict == "asked", is_buffered),
        ),
    )
