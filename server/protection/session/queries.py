"""Messages that start (``Question``) or end (``Release``) an analytics query at a site, built from the database."""

from __future__ import annotations

from collections.abc import Iterator

from ....protos.messages import Outcome, Question, Release
from ...federation import Federation
from ...secagg_state.sessions import SecAggSession
from ...storage.queries import StoredQuery

RECENT_QUERIES = 20  # number of latest queries checked for missed releases and leftover sessions


def build_query_request(stored: StoredQuery, session: SecAggSession) -> Question:
    """Build the request of a query attempt, which is identical for all sites."""
    num_sites = len(session.descriptor.participants)
    return Question(stored.work, stored.step_json or stored.query.model_dump_json(), num_sites)


def list_outstanding_queries(fed: Federation, site: str) -> Iterator[Question]:
    """Yield the requests that a site has not answered. An attempt without a session sends its own later."""
    for stored in fed.queries.unanswered(site):
        session = fed.secagg.find(stored.work)
        if session is not None and session.attempt == stored.attempt and site not in session.masked:
            yield build_query_request(stored, session)


def list_query_releases(fed: Federation, site: str) -> Iterator[Release]:
    """Yield releases for recently finished queries, which a reconnecting site may have missed."""
    for stored in fed.queries.recent(RECENT_QUERIES):
        if stored.state.terminal and fed.queries.asked_site(stored.id, site) is not None:
            yield Release(stored.work, Outcome.COUNTED)
