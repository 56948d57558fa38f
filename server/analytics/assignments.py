"""What a site is asked about its records, rebuilt from the records of queries whenever it has to be said (again)."""

from __future__ import annotations

from collections.abc import Iterator

from ...protos.messages import Outcome, Question, Release
from ..federation import Federation
from ..rounds.assignments import make_query_work
from ..secagg.sessions import SecAggSession
from ..storage.queries import StoredQuery

RECENT_QUERIES = 20


def build_query_request(stored: StoredQuery, session: SecAggSession) -> Question:
    """The same words for every site that an attempt asks."""
    asked = len(session.descriptor.participants)
    return Question(make_query_work(stored.id), stored.query.model_dump_json(), asked)


def list_outstanding_queries(fed: Federation, site: str) -> Iterator[Question]:
    """All that a site was asked about its records and has not answered. What was not said yet, will be."""
    for stored in fed.queries.unanswered(site):
        session = fed.secagg.find(make_query_work(stored.id))
        if session is not None and session.attempt == stored.attempt:
            yield build_query_request(stored, session)


def list_query_releases(fed: Federation, site: str) -> Iterator[Release]:
    """What a site that comes back need not keep any longer: it may have missed that it was told so."""
    for stored in fed.queries.recent(RECENT_QUERIES):
        if stored.state.terminal and fed.queries.asked_site(stored.id, site) is not None:
            yield Release(make_query_work(stored.id), Outcome.COUNTED)
