"""Background execution of federated analytics queries, with one cancellable asyncio task per query."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from ....core.configuration import validate_json
from ....core.logs import log_event
from ....core.site_names import require_known_sites
from ....errors import ConfigError, FoedusError, MessageTooLarge, RunStateError, StoreError
from ....privacy.submitters.statements import SignedStatement
from ....protos.bounds import MAX_QUERY_BYTES
from ....protos.messages import Outcome, Refusal, Release
from ....server.federation import Federation
from ....server.protection.session.queries import RECENT_QUERIES
from ....server.storage.queries import QueryState, StoredQuery
from ....server.storage.records import Verdict
from ....server.studies.proposals import announce_end, validate_tabular
from ..query import Query
from .analyses import answer_analyses
from .coordinator import answer_query

log = logging.getLogger(__name__)

MAX_WAIT_SECONDS = 60.0  # longest that one ``wait`` call blocks


class QueryRunner:
    """Accepts queries and runs them to completion. All progress is stored in the database."""

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def recover(self) -> None:
        """Resume the queries that were unfinished when the server stopped."""
        for stored in self._fed.queries.recent(RECENT_QUERIES):
            if stored.state.terminal:  # a crash may have left its session behind
                self._fed.secagg.forget(stored.id, stored.number)
        self._fed.queries.delete_leftover_sums()
        for stored in self._fed.queries.list_unfinished():
            self._start(stored.id)

    def submit(
        self, query_json: str, submitter: str = "", signed: SignedStatement | None = None, tabular_json: str = ""
    ) -> StoredQuery:
        """Validate, store and start a query of the operator ``submitter``. A signed one gets the id in its statement.

        Raises:
            MessageTooLarge: The query is too large to send to the sites.
            ConfigError: The query is invalid, or names an unknown site.
        """
        query = validate_json(Query, query_json, "the query") if len(query_json) <= MAX_QUERY_BYTES else None
        size = len(query.model_dump_json().encode()) if query else len(query_json)
        if query is None or size > MAX_QUERY_BYTES:
            raise MessageTooLarge(
                f"the query has {size} bytes, at most {MAX_QUERY_BYTES} are allowed",
                hint="use fewer bins or categories, or split the query",
            )
        if query.step is not None:
            raise ConfigError("the query has a step, which only the server sets", hint="remove [step]")
        known = {member.name for member in self._fed.registry.members() if member.role == "site"}
        require_known_sites("sites", query.sites or (), known)
        validate_tabular(tabular_json)
        stored = self._fed.queries.create(query, signed.statement.study if signed else "", submitter=submitter)
        self._fed.studies.save_tabular(stored.id, tabular_json)
        if signed is not None:
            self._fed.signatures.add(signed)
        self._fed.feed.publish("query_queued", run=stored.id, detail=query.name)
        self._start(stored.id)
        return stored

    async def wait(self, id: str, seconds: float) -> StoredQuery:
        """Wait up to ``seconds`` for a query to end, and return its current record.

        Raises:
            NotFound: ``id`` is not the prefix of exactly one query id.
        """
        stored = self._fed.queries.find(id)
        if not stored.state.terminal and seconds > 0:
            wait, task = min(seconds, MAX_WAIT_SECONDS), self._tasks.get(stored.id)
            if task is not None:
                await asyncio.wait([task], timeout=wait)
            else:  # its failure could not be stored, so it resumes after a restart
                await asyncio.sleep(wait)
        return self._fed.queries.find(stored.id)

    def cancel(self, id: str, operator: str) -> StoredQuery:
        """End a query without results. Raises ``RunStateError`` if it has ended."""
        reason = f"cancelled by {operator}"
        stored = self._fed.queries.fail(id, reason)
        self._fed.feed.publish("query_failed", run=id, detail=reason)
        if (task := self._tasks.get(id)) is not None:
            task.cancel()
        self._release(id)
        return stored

    def record_refusal(self, site: str, refusal: Refusal) -> None:
        """Record that a site refused a query, so that the others can continue without it."""
        fed, work = self._fed, refusal.work
        if work != fed.queries.find(work.run).work:  # it concerns an earlier sum
            return
        fed.queries.settle(
            work.run, site, Verdict.REFUSED, code=refusal.code, reason=refusal.reason, objections=refusal.objections
        )
        fed.feed.publish("query_refused", run=work.run, site=site, detail=f"{refusal.code}: {refusal.reason}")
        fed.collector.settle(site, work, accepted=False)

    async def drain(self) -> None:
        """Cancel all query tasks. They resume after a restart."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _start(self, id: str) -> None:
        task = asyncio.create_task(self._run(id), name=f"query {id}")
        self._tasks[id] = task
        task.add_done_callback(lambda _: self._tasks.pop(id, None))

    async def _run(self, id: str) -> None:
        fed = self._fed
        try:
            stored = fed.queries.find(id)
            await (answer_analyses if stored.query.analyses else answer_query)(fed, stored)
            fed.feed.publish("query_answered", run=id)
        except RunStateError:
            return  # the query has already ended
        except FoedusError as error:
            self._fail(id, f"{error}{f'; {error.hint}' if error.hint else ''}")
        except Exception as error:  # noqa: BLE001  (a bug must not leave the operator waiting)
            log_event(log, "query_broke", logging.ERROR, error, query=id)
            self._fail(id, "an internal error; the server's log has the details")
        with suppress(StoreError):  # ``recover`` cleans up at the next start
            self._release(id)

    def _fail(self, id: str, reason: str) -> None:
        try:
            self._fed.queries.fail(id, reason)
        except (RunStateError, StoreError) as error:  # a restart resumes the query, unless it has ended
            log_event(log, "query_interrupted", logging.ERROR, error, query=id, cause=reason)
            return
        self._fed.feed.publish("query_failed", run=id, detail=reason)

    def _release(self, id: str) -> None:
        """Notify the sites that they can delete their state for a finished query."""
        stored = self._fed.queries.find(id)
        if not stored.state.terminal:
            return
        outcome = Outcome.COUNTED if stored.state is QueryState.ANSWERED else Outcome.CANCELLED
        for asked in self._fed.queries.asked(id):
            self._fed.sessions.send(asked.site, Release(stored.work, outcome, stored.reason))
        announce_end(self._fed, id, str(stored.state))
        self._fed.secagg.forget(id, stored.number)
