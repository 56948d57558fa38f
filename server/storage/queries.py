"""Storage of federated analytics queries and their participants. A query never returns to an earlier state."""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from sqlalchemy import bindparam, select, update

from ...core import extensions
from ...core.clock import Clock
from ...errors import Objection, RunStateError
from ...privacy.events import event_from_json, event_to_json
from ...protos.messages import Phase, Work
from .audit_log import append_event
from .database import Connection, Row, Store, Upsert, given, matching, select_by_prefix
from .database.schema import ASKED_SITES, QUERIES, QUERY_RESULTS, QUERY_SUMS
from .records import Verdict, format_objections_json, name_responder, objections_from


class QueryState(StrEnum):
    """State of a query: queued → running → answered or failed."""

    QUEUED = "queued"
    RUNNING = "running"
    ANSWERED = "answered"
    FAILED = "failed"

    @property
    def terminal(self) -> bool:
        """True if the state is final."""
        return self in (QueryState.ANSWERED, QueryState.FAILED)


UNFINISHED = (QueryState.QUEUED, QueryState.RUNNING)
_PRESENT = (Verdict.ASKED, Verdict.ACCEPTED)  # the site has not dropped out of the attempt


@dataclass(frozen=True, slots=True)
class StoredQuery:
    """A stored query.

    Attributes:
        attempt: The number of the latest attempt at the current sum, or 0 before the first.
        submitter: The operator's name, or empty if that was not recorded.
        number: The number of the current sum. Only a query with analyses has more than one.
        step_json: The text with which the current sum is requested, if it has a step.
        cohort: For analyses, the sites of the first sum, once there is one.
    """

    id: str
    state: QueryState
    reason: str
    query: extensions.analytics.Query
    created: float
    finished: float | None
    attempt: int
    answers: extensions.analytics.Answers | None
    submitter: str = ""
    number: int = 1
    step_json: str = ""
    cohort: tuple[str, ...] = ()

    @property
    def work(self) -> Work:
        """The identifier of the current sum."""
        return Work(self.id, self.number, Phase.QUERY)


@dataclass(frozen=True, slots=True)
class AskedSite:
    """A site's participation in a query. ``code`` is the name of an error class, or empty."""

    site: str
    verdict: Verdict  # participation status
    code: str
    reason: str
    objections: tuple[Objection, ...] = ()


@dataclass(frozen=True, slots=True)
class QueryRecords:
    """Database access for analytics queries. Each change is written to the audit log, except the steps of analyses.

    The methods that advance or end a query raise RunStateError and change nothing if it has ended.
    """

    store: Store
    clock: Clock

    def create(self, query: extensions.analytics.Query, id: str = "", *, submitter: str = "") -> StoredQuery:
        """Store a new query in the queued state, with a random id unless one is given."""
        id = id or secrets.token_hex(6)
        with self.store.transaction("creating a query") as db:
            db.insert(
                QUERIES,
                id=id,
                name=query.name,
                state=QueryState.QUEUED,
                reason="",
                query_json=query.model_dump_json(),
                created=self.clock.now(),
                attempt=0,
                answer_json="",
                submitter=submitter,
            )
            self._event(db, "query_created", query=id, name=query.name, sha256=query.digest.hex())
        return self.find(id)

    def find(self, id: str) -> StoredQuery:
        """Return the query with this id or unique id prefix, or raise NotFound."""
        hint = "'foedus analytics ls' lists them"
        return _query_from(self.store.find_by_prefix(lambda: select_by_prefix(QUERIES), id, "query", hint))

    def list_unfinished(self) -> list[StoredQuery]:
        """Return the queued and running queries, oldest first."""
        rows = self.store.query(
            lambda: select(QUERIES).where(matching(QUERIES, state=UNFINISHED)).order_by(QUERIES.c.created, QUERIES.c.id)
        )
        return [_query_from(row) for row in rows]

    def recent(self, number: int) -> list[StoredQuery]:
        """Return the latest queries, newest first."""
        rows = self.store.query(
            lambda: select(QUERIES).order_by(QUERIES.c.created.desc(), QUERIES.c.id.desc()).limit(bindparam("number")),
            number=number,
        )
        return [_query_from(row) for row in rows]

    def asked(self, id: str) -> list[AskedSite]:
        """Return the participants of a query, sorted by name."""
        return [_asked_site_from(row) for row in self.store.select(ASKED_SITES, query=id)]

    def asked_site(self, id: str, site: str) -> AskedSite | None:
        """Return a site's participation in a query, or None if it was not asked."""
        rows = self.store.select(ASKED_SITES, query=id, site=site)
        return _asked_site_from(rows[0]) if rows else None

    def unanswered(self, site: str) -> list[StoredQuery]:
        """Return the running queries that await a response from a site."""
        rows = self.store.query(
            lambda: (
                select(QUERIES)
                .join(ASKED_SITES)
                .where(matching(ASKED_SITES, "site", verdict="asked"), QUERIES.c.state == "running")
                .order_by(QUERIES.c.created, QUERIES.c.id)
            ),
            site=site,
        )
        return [_query_from(row) for row in rows]

    def open_attempt(self, id: str, cohort: Iterable[str], absent: Iterable[tuple[str, str]] = ()) -> StoredQuery:
        """Record a new attempt, its cohort, and (site, reason) for the other sites. Call it before sending anything."""
        sites = sorted(cohort)
        with self.store.transaction(f"asking query {id}") as db:
            self._count_attempt(db, id)
            db.update(QUERIES, {"id": id}, state=QueryState.RUNNING)
            db.execute(
                lambda: ASKED_SITES.delete().where(matching(ASKED_SITES, "query"), ASKED_SITES.c.verdict != "refused"),
                query=id,
            )
            for site in sites:
                db.insert(ASKED_SITES, query=id, site=site, verdict=Verdict.ASKED, code="", reason="")
            db.executemany(
                lambda: Upsert(ASKED_SITES, given("query", "site", "reason") | {"verdict": "absent", "code": ""}),
                [{"query": id, "site": site, "reason": reason} for site, reason in absent],
            )
            self._event(db, "query_asked", query=id, sites=sites)
        return self.find(id)

    def begin_steps(self, id: str, step_json: str) -> StoredQuery:
        """Record the first step of a query. Call it before sending anything."""
        with self.store.transaction(f"beginning the steps of query {id}") as db:
            self._move(db, id, step_json=step_json)
        return self.find(id)

    def advance(
        self, stored: StoredQuery, outcome: extensions.analytics.Total | str, step_json: str, cohort: Collection[str]
    ) -> StoredQuery:
        """Record the current sum, or why there is none, together with the next step.

        The next step is asked of ``cohort``. If that is empty, its sites are yet to be selected.
        """
        id, sites = stored.id, sorted(cohort)
        total: dict[str, object] = {"counters": b"", "deviation": 0.0, "event_json": "", "problem": outcome}
        if not isinstance(outcome, str):
            counters, event = outcome.counters_K.astype("<i8").tobytes(), event_to_json(outcome.event)
            total = {"counters": counters, "deviation": outcome.deviation, "event_json": event, "problem": ""}
        with self.store.transaction(f"advancing query {id}") as db:
            attempt = 1 if sites else 0
            self._move(db, id, number=stored.number + 1, attempt=attempt, step_json=step_json, cohort=json.dumps(sites))
            db.insert(QUERY_SUMS, query=id, number=stored.number, **total)
            if not sites:
                db.delete(ASKED_SITES, query=id)
            self._reset(db, id, sites, Verdict.ASKED)
        return self.find(id)

    def ask_again(self, stored: StoredQuery) -> StoredQuery:
        """Record a new attempt at the current sum with the same cohort. Call it before sending anything."""
        with self.store.transaction(f"asking query {stored.id}") as db:
            self._count_attempt(db, stored.id)
            self._reset(db, stored.id, stored.cohort, Verdict.ASKED)
            self._event(db, "query_asked", query=stored.id, sites=stored.cohort, number=stored.number)
        return self.find(stored.id)

    def clear_refusals(self, id: str, sites: Iterable[str]) -> None:
        """Let sites that have refused take part in the next attempt."""
        with self.store.transaction(f"clearing refusals of query {id}") as db:
            self._reset(db, id, sites, Verdict.ASKED)

    def find_sum(self, id: str, number: int) -> extensions.analytics.Total | str:
        """Return the outcome that ``advance`` has recorded for an earlier sum of an unfinished query."""
        (row,) = self.store.select(QUERY_SUMS, query=id, number=number)
        if row["problem"]:
            return str(row["problem"])
        return extensions.analytics.Total(
            np.frombuffer(row["counters"], "<i8").copy(), row["deviation"], event_from_json(row["event_json"])
        )

    def delete_leftover_sums(self) -> None:
        """Delete the sums of the queries that were ended by restoring a backup."""
        ended = select(QUERIES.c.id).where(QUERIES.c.state == "failed", QUERIES.c.step_json != "")
        for (id,) in self.store.query(ended):
            with self.store.transaction(f"deleting the sums of query {id}") as db:
                self._delete_sums(db, id)

    def find_results(self, id: str) -> extensions.analytics.Results | None:
        """Return the results of a query's analyses, if there are any."""
        rows = self.store.select(QUERY_RESULTS, query=id)
        return extensions.analytics.Results.model_validate_json(rows[0]["results_json"]) if rows else None

    def set_reason(self, id: str, reason: str) -> None:
        """Record for whom an unfinished query waits."""
        with self.store.transaction(f"describing query {id}") as db:
            self._move(db, id, reason=reason)

    def settle(
        self,
        id: str,
        site: str,
        verdict: Verdict,
        *,
        code: str = "",
        reason: str = "",
        objections: Sequence[Objection] = (),
    ) -> None:
        """Set a site's participation status, unless it has already dropped out of the attempt."""
        with self.store.transaction(f"settling {site} of query {id}") as db:
            changed = db.execute(
                lambda: (
                    update(ASKED_SITES)
                    .where(matching(ASKED_SITES, "query", "site", verdict=_PRESENT))
                    .values(given("verdict", "code", "reason", "objections"))
                ),
                query=id,
                site=site,
                verdict=verdict,
                code=code,
                reason=reason,
                objections=format_objections_json(objections),
            ).rowcount
            if changed:
                self._event(db, f"query_{verdict}", query=id, site=site, code=code, **name_responder(site, verdict))

    def answer(self, id: str, answers: extensions.analytics.Answers, verdicts: Mapping[str, Verdict]) -> StoredQuery:
        """Store the results and each participant's final status."""
        text = answers.to_json()
        with self.store.transaction(f"answering query {id}") as db:
            self._move(db, id, state=QueryState.ANSWERED, answer_json=text, finished=self.clock.now())
            db.executemany(
                lambda: (
                    update(ASKED_SITES)
                    .where(matching(ASKED_SITES, "query", "site", verdict=_PRESENT))
                    .values(given("verdict"))
                ),
                [{"query": id, "site": site, "verdict": verdict} for site, verdict in verdicts.items()],
            )
            self._delete_sums(db, id)
            digest = hashlib.sha256(text.encode()).hexdigest()
            fields = {"sites": answers.num_sites, "epsilon": answers.epsilon, "answer_sha256": digest}
            self._event(db, "query_answered", query=id, **fields)
        return self.find(id)

    def save_results(self, id: str, results: extensions.analytics.Results) -> StoredQuery:
        """End a query with the results of its analyses."""
        text = results.model_dump_json()
        with self.store.transaction(f"answering query {id}") as db:
            self._move(db, id, state=QueryState.ANSWERED, finished=self.clock.now())
            db.insert(QUERY_RESULTS, query=id, results_json=text)
            self._reset(db, id, results.sites, Verdict.ACCEPTED)
            self._delete_sums(db, id)
            digest = hashlib.sha256(text.encode()).hexdigest()
            fields = {"sites": len(results.sites), "epsilon": results.epsilon, "answer_sha256": digest}
            self._event(db, "query_answered", query=id, **fields)
        return self.find(id)

    def fail(self, id: str, reason: str) -> StoredQuery:
        """End a query without results."""
        with self.store.transaction(f"ending query {id}") as db:
            self._move(db, id, state=QueryState.FAILED, reason=reason, finished=self.clock.now())
            self._delete_sums(db, id)
            self._event(db, "query_failed", query=id, reason=reason)
        return self.find(id)

    def _move(self, db: Connection, id: str, **values: object) -> None:
        self._require_unfinished(id)
        db.update(QUERIES, {"id": id}, **values)

    def _count_attempt(self, db: Connection, id: str) -> None:
        self._require_unfinished(id)
        db.execute(lambda: update(QUERIES).where(matching(QUERIES, "id")).values(attempt=QUERIES.c.attempt + 1), id=id)

    def _require_unfinished(self, id: str) -> None:
        if not any(state in UNFINISHED for (state,) in self.store.select(QUERIES, "state", id=id)):
            raise RunStateError(f"query {id} has ended")

    def _reset(self, db: Connection, id: str, sites: Iterable[str], verdict: Verdict) -> None:
        for site in sites:
            db.update(ASKED_SITES, {"query": id, "site": site}, verdict=verdict, code="", reason="")

    def _delete_sums(self, db: Connection, id: str) -> None:
        db.delete(QUERY_SUMS, query=id)
        db.update(QUERIES, {"id": id}, step_json="")

    def _event(self, db: Connection, event: str, /, **fields: object) -> None:
        append_event(db, self.clock.now(), event, fields)


def _query_from(row: Row) -> StoredQuery:
    return StoredQuery(
        id=row["id"],
        state=QueryState(row["state"]),
        reason=row["reason"],
        query=extensions.analytics.Query.model_validate(json.loads(row["query_json"])),
        created=row["created"],
        finished=row["finished"],
        attempt=row["attempt"],
        answers=extensions.analytics.Answers.from_json(row["answer_json"]) if row["answer_json"] else None,
        submitter=row["submitter"],
        number=row["number"],
        step_json=row["step_json"],
        cohort=tuple(json.loads(row["cohort"])),
    )


def _asked_site_from(row: Row) -> AskedSite:
    return AskedSite(row["site"], Verdict(row["verdict"]), row["code"], row["reason"], objections_from(row))
