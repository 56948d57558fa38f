"""Messages that describe a run or query to the sites before its first work, and that tell them when it has ended.

The sites are also told if an exact query has other sites than earlier ones. A site checks the results that it took part
in by itself, but only the server can tell a late site of the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial

from ...core import extensions
from ...core.class_names import format_names
from ...core.configuration import validate_json
from ...errors import FoedusError
from ...models.layout import Role, has_statistics
from ...plan import STORED
from ...privacy.secagg.parameters.colluders import MIN_HONEST
from ...protos.bounds import MAX_QUERY_BYTES, require_size
from ...protos.features import describe_missing_features, offers_task
from ...protos.messages import STUDY_APPROVAL, StudyDecision, StudyEnd, StudyProposal
from ...protos.objections import find_best_numbering, hash_review, is_outranked
from ..federation import Federation
from ..sessions import AskedReview, LiveSession
from ..storage.queries import QueryState, StoredQuery
from ..storage.records import ALIVE, RoundState, Run, RunState, Verdict
from .review import awaits_blocked_sites, list_invited, list_reviews
from .status import send_status
from .verdict import is_blocked, list_possible, needs_new_review

RECENT_STUDIES = 20  # of the runs, and of the queries, whose end a reconnecting site is told
MAX_NAMED_MEMBERS = 500  # every site gets every name, so the traffic grows with the square of their number
RECENT_QUERIES = 200


def greet_site(fed: Federation, session: LiveSession) -> None:
    """Bring a site up to date. Call this before sending it any work."""
    recent: list[Run | StoredQuery] = [*fed.runs.recent(RECENT_STUDIES), *fed.queries.recent(RECENT_STUDIES)]
    for study in recent:
        if study.state.terminal:
            _send_end(fed, session, study.id, str(study.state))
    for run in fed.runs.all(ALIVE):
        if not _is_invited(fed, run, session):
            session.send(StudyEnd(run.id, "removed"))
        _propose_run(fed, run, [session])
    for stored in fed.queries.list_unfinished():
        _propose_query(fed, stored, [session])


def repeat_proposals(fed: Federation) -> None:
    """Send all open proposals again, because a new roster can change whose signatures the sites accept."""
    for session in fed.sessions:
        if session.proposals:
            session.proposals.clear()
            greet_site(fed, session)


def validate_tabular(tabular_json: str) -> None:
    """Check the tabular plan that accompanies a submission, if any. Raises ``ConfigError`` or ``ProtocolError``."""
    if require_size(tabular_json.encode(), MAX_QUERY_BYTES, "the tabular plan"):
        validate_json(extensions.no_code.TabularPlan, tabular_json, "the tabular plan", STORED)


def propose_run(fed: Federation, id: str) -> None:
    """Send a run's current plan to the connected sites that lack it."""
    if not (run := fed.runs.find(id)).state.terminal:
        _propose_run(fed, run, list(fed.sessions))


def propose_amended_run(fed: Federation, id: str) -> None:
    """Like ``propose_run``, also if only the signed statements have changed. They may bring a site the run's key."""
    for session in fed.sessions:
        if id in session.proposals:
            session.proposals[id] = ""
    propose_run(fed, id)


def update_review_sizes(fed: Federation, run: Run, *, is_starting: bool) -> None:
    """Ask sites to review a run again if its size has changed, or if another site names its classes more fully.

    After the start, ask only objectors.
    """
    asked = [session for session in fed.sessions if run.id in session.reviews]
    if not is_starting:
        objecting = {site for site, review in list_reviews(fed, run.id).items() if review.objections}
        asked = [session for session in asked if session.site in objecting]
    # Until all have answered, the number can change again.
    if not asked or any(session.reviews[run.id].is_pending for session in asked):
        return
    stored = fed.runs.find(run.id)
    possible = _list_possible(fed, stored)
    outdated, best = [], _find_best_numbering(fed, run)
    for session in asked:
        last, size = session.reviews[run.id], len(possible) + (session.site not in possible)
        is_behind = last.review is not None and last.review.accepts and is_outranked(last.review.numbering, best)
        if is_behind or needs_new_review(last.review, last.num_sites, size):
            outdated.append(session.site)
    repeat_review(fed, run.id, outdated)


def repeat_review(fed: Federation, id: str, sites: Iterable[str]) -> None:
    """Ask these sites to review a run again."""
    sessions = list(filter(None, map(fed.sessions.get, sites)))
    for session in sessions:
        session.proposals[id] = ""
    _propose_run(fed, fed.runs.find(id), sessions)


def propose_query(fed: Federation, stored: StoredQuery) -> None:
    """Send a query to the connected sites that lack it."""
    _propose_query(fed, stored, list(fed.sessions))


def announce_end(fed: Federation, id: str, outcome: str) -> None:
    """Tell the connected sites that a run or query has ended."""
    for session in fed.sessions:
        session.proposals.pop(id, None)
        session.reviews.pop(id, None)
        session.statuses.pop(id, None)
        _send_end(fed, session, id, outcome)


def _send_end(fed: Federation, session: LiveSession, id: str, outcome: str) -> None:
    prefers_best = outcome == RunState.FINISHED and fed.prefers_best(id)
    session.send(StudyEnd(id, outcome, prefers_best and fed.participations.has_contributed(id, session.site)))


def record_decision(fed: Federation, session: LiveSession, decision: StudyDecision) -> None:
    """Store a site's decision about something that was proposed to it, and wake whatever waits for it."""
    if decision.run not in session.proposals and not _concerns_service(fed, decision):
        return
    if decision.state == "waiting" and STUDY_APPROVAL not in session.hello.features:
        return
    site = session.site
    if fed.studies.list_decisions(decision.run).get(site) != decision:
        fed.studies.save_decision(site, decision)
        fed.feed.publish(f"study_{decision.state}", run=decision.run, site=site, detail=decision.reason)
    send_status(fed, decision.run)


def _concerns_service(fed: Federation, decision: StudyDecision) -> bool:
    """Return whether a site that is no longer in a run refuses to serve on its committee."""
    runs = fed.runs.all((*ALIVE, RunState.FAILED))
    return decision.state in ("declined", "withdrawn") and any(run.id == decision.run for run in runs)


def _is_invited(fed: Federation, run: Run, session: LiveSession) -> bool:
    return run.plan.cohort.admits(session.site) and session.site not in fed.run_sites.list_removed(run.id)


def _propose_run(fed: Federation, run: Run, sessions: list[LiveSession]) -> None:
    @cache
    def list_sites() -> set[str]:
        return _list_possible(fed, run)

    @cache
    def describe() -> StudyProposal:
        tabular, signatures = fed.studies.find_tabular(run.id), fed.signatures.bundle(run.id)
        return StudyProposal(run.id, text, False, 0, tabular, signatures, seats_server=_seats_server(fed))

    def build(session: LiveSession) -> StudyProposal:
        proposal = replace(describe(), num_sites=len(list_sites() | {session.site}))
        if describe_missing_features(run.plan, session.hello):
            return proposal
        earlier = session.reviews[run.id].review if run.id in session.reviews else None
        session.reviews[run.id] = AskedReview(hash_review(text, proposal.num_sites), proposal.num_sites, earlier)
        rounds_done, model_sha256 = _find_progress(fed, run)
        return replace(
            proposal,
            asks_review=True,
            model_sha256=model_sha256,
            rounds_done=rounds_done,
            calibrated_rounds=run.announced_rounds,
            labels_json=format_names(fed.studies.find_labels(run.id)),
            base_state=fed.studies.find_base_state(run.id),
            scale=_read_scale(fed, run.initial_sha256) or _read_scale(fed, model_sha256),
            has_statistics=_has_statistics(fed, run.initial_sha256),
            best_numbering=_find_best_numbering(fed, run),
        )

    text = run.stated_plan.model_dump_json() if sessions else ""
    sha256 = StudyProposal.hash(text)
    for session in sessions:
        if not _is_invited(fed, run, session):
            session.reviews.pop(run.id, None)
            if session.proposals.pop(run.id, None) is not None:
                session.send(StudyEnd(run.id, "removed"))
        elif offers_task(session.hello, run.plan.task):
            _send(fed, session, run.id, sha256, partial(build, session))
    send_status(fed, run.id, sessions)


def _read_scale(fed: Federation, model_sha256: str) -> tuple[float, ...]:
    """Return a model's scale, if any. An administrator compares the site's columns with it before approving."""
    with suppress(FoedusError):  # the model may be encrypted, and the run reports a missing one itself
        model = fed.model_file(model_sha256)
        if not model.layout.needs_scale:
            return tuple(model.read_scale().tolist())
    return ()


def _has_statistics(fed: Federation, model_sha256: str) -> bool:
    with suppress(FoedusError):  # as for the scale
        model = fed.model_file(model_sha256)
        return has_statistics(model.layout, model.vector(Role.BUFFER))
    return False


def _seats_server(fed: Federation) -> bool:
    committee = fed.rosters.latest_committee()
    return committee is not None and any(candidate.is_server for candidate in committee.candidates)


def _find_best_numbering(fed: Federation, run: Run) -> str:
    return find_best_numbering(review.numbering for review in list_reviews(fed, run.id).values() if review.accepts)


def _list_possible(fed: Federation, run: Run) -> set[str]:
    sites = list_invited(fed, run.plan, fed.run_sites.list_removed(run.id))
    reviews = list_reviews(fed, run.id)
    if awaits_blocked_sites(fed, run):
        reviews = {site: review for site, review in reviews.items() if not is_blocked(review)}
    return list_possible(sites, reviews)


def _find_progress(fed: Federation, run: Run) -> tuple[int, str]:
    """Return the number of finished rounds, and the model from which the next one starts."""
    last = fed.rounds.last(run.id)
    if last is None:
        return 0, run.initial_sha256
    if last.state in (RoundState.EVALUATED, RoundState.SPENT, RoundState.LOST):
        return last.number, last.latest[0]
    return last.number - 1, last.base_sha256


def _propose_query(fed: Federation, stored: StoredQuery, sessions: list[LiveSession]) -> None:
    text, named = stored.query.model_dump_json(), stored.query.sites
    sites = frozenset(named or fed.registry.active_sites() - fed.registry.hosts())
    proposal = StudyProposal(
        stored.id, text, True, len(sites), fed.studies.find_tabular(stored.id), fed.signatures.bundle(stored.id)
    )
    proposal = replace(proposal, seats_server=_seats_server(fed))  # a tabular plan is approved with its first query
    compare = cache(partial(compare_cohorts, fed, stored.query, sites))

    def build(site: str) -> StudyProposal:
        return replace(proposal, changes_sites=compare().is_new, adds_site=site in compare().added)

    sha256 = proposal.sha256
    for session in sessions:
        if not session.hello.without_data and (named is None or session.site in named):
            _send(fed, session, stored.id, sha256, partial(build, session.site))


def _encode_members(fed: Federation) -> bytes:
    roster = fed.rosters.latest()
    members = fed.rosters.members(roster.version) if roster else None
    return members.to_bytes() if members and len(members.members) <= MAX_NAMED_MEMBERS else b""


def _send(fed: Federation, session: LiveSession, id: str, sha256: str, build: Callable[[], StudyProposal]) -> None:
    if session.proposals.get(id) == sha256:
        return
    session.proposals[id] = sha256
    session.send(replace(build(), members=_encode_members(fed) if STUDY_APPROVAL in session.hello.features else b""))
    known = fed.studies.list_decisions(id).get(session.site)
    if known is not None and known.state == "waiting" and STUDY_APPROVAL not in session.hello.features:
        record_decision(fed, session, replace(known, state="approved", reason=""))  # it needs no approval now


@dataclass(frozen=True, slots=True)
class CohortChange:
    """How a query's sites differ from those of recent exact results.

    Attributes:
        is_new: Whether there are such results, and none has these sites.
        added: The sites whose sums the difference from a result on the same columns can reveal.
    """

    is_new: bool = False
    added: frozenset[str] = frozenset()


def compare_cohorts(fed: Federation, query: extensions.analytics.Query, sites: frozenset[str]) -> CohortChange:
    """Compare the sites that a query will ask with those of the recent exact results."""
    if query.noise is not None:
        return CohortChange()
    columns, cohorts, related = set(query.columns), set(), set()
    for earlier in fed.queries.recent(RECENT_QUERIES):
        if earlier.state is not QueryState.ANSWERED or earlier.query.noise is not None:
            continue
        cohort = frozenset(one.site for one in fed.queries.asked(earlier.id) if one.verdict is Verdict.ACCEPTED)
        cohorts.add(cohort)
        if columns.intersection(earlier.query.columns):
            related.add(cohort)
    if not cohorts or sites in related:
        return CohortChange()
    added = frozenset(site for cohort in related if len(sites ^ cohort) < MIN_HONEST for site in sites - cohort)
    return CohortChange(sites not in cohorts, added)
