"""Conversion of stored records to the protobuf messages of the Operations service."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import asdict
from functools import cache

from ...core import extensions
from ...core.notice import Notice
from ...privacy.committee.roster import CommitteeRoster
from ...privacy.secagg.crypto.roster import Roster
from ...protos.assignments import PHASES
from ...protos.features import find_tables_replaced
from ...protos.messages import SPLIT_WORKER, Phase
from ...protos.v1 import operations_pb2
from ...protos.versions import describe_mismatch
from ..api.messages import append_round, read_run
from ..api.verdict import has_model_metrics
from ..federation import Federation
from ..monitoring.activity.shares import find_counting_round
from ..monitoring.events import RunEvent
from ..notices import list_notices
from ..rounds.queued_sites import describe_queued
from ..rounds.upgrades import add_upgrades
from ..storage.members import Member, MemberState
from ..storage.queries import AskedSite, StoredQuery
from ..storage.records import Participation, Round, Run, RunState
from ..storage.registry import SiteReputation
from ..storage.run_sites import SiteStatus
from ..studies.code import list_code_notices
from ..studies.review import list_reviews, list_training_notices

MAX_PARTICIPATIONS = 100  # per round message
MAX_PARTICIPATION_BYTES = 2 << 20  # per round message; half of the message size limit
MAX_SITES = 500  # per query message; at most a quarter of the limit
MAX_RESULT_CHARACTERS = 1 << 19  # per query message; at most half of the limit in UTF-8
MAX_LISTED = 500  # queries per listing


def run_to_pb(fed: Federation, record: Run) -> operations_pb2.Run:
    """Convert a run, without its rounds."""
    number, last = fed.rounds.last_model(record.id) or (0, record.initial_sha256)
    if record.plan.gossip is not None:
        number = fed.rounds.num_done(record.id)
        last = find_common_model(fed.gossip.models(record.id, number)) if number else record.initial_sha256
    outage = fed.blobs.files.describe_outage() if record.state is RunState.RUNNING else ""
    reason = add_upgrades(fed, record, describe_queued(fed, record.id) or record.reason)
    return operations_pb2.Run(
        id=record.id,
        name=record.name,
        state=RunState.PAUSED if record.id in fed.held else record.state,
        reason=fed.held.get(record.id, outage or reason),
        plan_json=record.plan_json if record.retired else record.stated_plan.model_dump_json(),
        created_unix_seconds=record.created,
        round=number,
        initial_sha256=record.initial_sha256,
        last_sha256=last,
        best_sha256=record.best_sha256 or "",
        calibrated_rounds=record.calibrated_rounds,
        submitter=record.submitter,
        notices=map(notice_to_pb, _list_all_notices(fed, record)),
    )


def notice_to_pb(notice: Notice) -> operations_pb2.Notice:
    return operations_pb2.Notice(**asdict(notice))


def map_site_statuses(fed: Federation, record: Run) -> dict[str, str]:
    """Return the status of each site of a run. A site that the plan names is expected until the run records it."""
    named = dict.fromkeys(record.plan.cohort.sites, SiteStatus.EXPECTED.value)
    return named | {site: one.status.value for site, one in fed.run_sites.all(record.id).items()}


def rounds_to_pb(fed: Federation, record: Run, *, compared_only: bool = False) -> Iterator[operations_pb2.Round]:
    """Yield a run's rounds in order. A large round is split into several messages with the same number."""
    rounds = fed.rounds.all(record.id)
    if compared_only:
        rounds = _select_compared(record, rounds)
    for round in rounds:
        parts = [part for phase in Phase for part in fed.participations.in_phase(record.id, round.number, phase)]
        first, *more = _split_participations(
            _participation_to_pb(part, find_counting_round(record.plan, round.number, part)) for part in parts
        )
        message = _round_to_pb(round, first)
        if record.plan.gossip is not None:
            models = fed.gossip.models(record.id, round.number)
            message.num_deliveries = len(fed.gossip.list_deliveries(record.id, round.number))
            message.num_models, message.model_sha256 = len(models), find_common_model(models)
        yield message
        for group in more:
            yield operations_pb2.Round(number=round.number, participations=group)


def _select_compared(record: Run, rounds: Iterable[Round]) -> list[Round]:
    """Return the rounds on which the result of a run's verdict depends."""
    evaluated = [round for round in rounds if has_model_metrics(round.evaluation_metrics)]
    best = [round for round in evaluated if round.model_sha256 == record.best_sha256]
    numbers = {round.number for round in (*evaluated[:1], *best[:1], *evaluated[-1:])}
    return [round for round in evaluated if round.number in numbers]


def bind_verdicts(fed: Federation) -> Callable[[str], bool]:
    """Return ``Federation.prefers_best``. Every site that connects asks about the recent runs, so it has a cache."""

    @cache
    def judge(id: str, _last: tuple[int, str]) -> bool:  # an extension changes the last model
        record = fed.runs.find(id)
        run = run_to_pb(fed, record)
        for message in rounds_to_pb(fed, record, compared_only=True):
            append_round(run, message)
        return read_run(run).judged_model == "best"

    def prefers_best(id: str) -> bool:
        record, last = fed.runs.find(id), fed.rounds.last_model(id)
        return last is not None and record.best_sha256 not in (None, last[1]) and judge(id, last)

    return prefers_best


def find_common_model(models: Collection[str]) -> str:
    """Return the model digest that all sites of a gossip run share, or "" if their models differ."""
    return next(iter(models)) if len(models) == 1 else ""


def event_to_pb(fed: Federation, record: Run, event: RunEvent) -> operations_pb2.RunEvent:
    """Convert an event, together with the current state of its run."""
    return operations_pb2.RunEvent(
        unix_seconds=event.unix_seconds,
        name=event.name,
        run=run_to_pb(fed, record),
        round=event.round,
        site=event.site,
        detail=event.detail,
        metrics=dict(event.metrics),
    )


def member_to_pb(fed: Federation, record: Member) -> operations_pb2.Site:
    """Convert a member, adding the details of its session if it is connected."""
    session = fed.sessions.get(record.name) if record.role == "site" else None
    reputation = fed.registry.get_reputation(record.name) if record.role == "site" else SiteReputation()
    message = operations_pb2.Site(
        name=record.name,
        role=record.role,
        operator_role=record.operator_role,
        state=record.state,
        key_sha256=record.key_sha256,
        origin=record.origin,
        last_seen_unix_seconds=record.last_seen or 0.0,
        certificate_expires_unix_seconds=record.certificate_expires or 0.0,
        connected=session is not None,
        rejection_rate=reputation.rejection_rate,
        rounds_judged=reputation.rounds_judged,
        signing_key=record.signing_key,
        renewal=fed.registry.renewals.get(record),
    )
    if record.role == "site" and record.state is MemberState.ACTIVE and fed.sessions.describe_upgrade(record.name):
        message.version = fed.sessions.refused_versions[record.name]
        message.must_upgrade = describe_mismatch(record.name, message.version, "the server")
    if record.role == "site" and fed.attestation is not None:
        result = fed.attestation.get_result(record.name)
        message.attestation, message.attestation_detail = result.status, result.detail
    if session is not None:
        message.last_seen_unix_seconds = session.last_seen
        message.tasks.extend(offer.name for offer in session.hello.tasks)
        message.is_split_worker = SPLIT_WORKER in session.hello.features
        message.version = session.hello.version
        message.device = session.hello.device
        message.tables_replaced_unix_seconds = find_tables_replaced(session.hello, session.since)
        message.copy_origin = session.find_copy(fed.clock.now())
        message.clock_skew_seconds = session.hello.unix_seconds - session.since
        message.working_on = str(session.working_on) if session.working_on else ""
    return message


def roster_to_pb(record: Roster | None, committee: CommitteeRoster | None, server_key: bytes) -> operations_pb2.Roster:
    return operations_pb2.Roster(
        version=record.version if record else 0,
        signed=record.to_bytes() if record else b"",
        committee=committee.to_bytes() if committee else b"",
        server_signing_key=server_key,
    )


def _split_participations(parts: Iterable[operations_pb2.Participation]) -> list[list[operations_pb2.Participation]]:
    """Split participations into one or more groups that each fit a message."""
    groups: list[list[operations_pb2.Participation]] = [[]]
    size = 0
    for message in parts:
        size += message.ByteSize()
        if len(groups[-1]) == MAX_PARTICIPATIONS or size > MAX_PARTICIPATION_BYTES:
            groups.append([])
            size = message.ByteSize()
        groups[-1].append(message)
    return groups


def _round_to_pb(round: Round, parts: Iterable[operations_pb2.Participation]) -> operations_pb2.Round:
    return operations_pb2.Round(
        number=round.number,
        state=round.state,
        reason=round.reason,
        model_sha256=round.model_sha256 or "",
        started_unix_seconds=round.started,
        finished_unix_seconds=round.finished or 0.0,
        training_metrics=dict(round.training_metrics),
        evaluation_metrics=dict(round.evaluation_metrics),
        participations=parts,
        account_json=round.account,
        pooled_json=round.pooled,
    )


def _participation_to_pb(part: Participation, counted_in: int) -> operations_pb2.Participation:
    return operations_pb2.Participation(
        site=part.site,
        phase=PHASES[part.phase],
        verdict=part.verdict,
        code=part.code,
        reason=part.reason,
        num_examples=part.num_examples,
        metrics=dict(part.metrics),
        weight=part.weight,
        score=part.score,
        seal=part.seal,  # gossip: signed head of the site's merge ledger
        counted_in=counted_in,
    )


def query_to_pb(
    stored: StoredQuery, asked: Sequence[AskedSite], *, progress: str = ""
) -> Iterator[operations_pb2.Query]:
    """Yield a query with its results, followed by its participants in batches."""
    first = query_summary_to_pb(stored)
    first.query_json, first.progress = stored.query.model_dump_json(), progress
    first.answer_json = stored.answers.to_json() if stored.answers else ""
    yield first
    for start in range(0, len(asked), MAX_SITES):
        yield operations_pb2.Query(sites=map(_asked_site_to_pb, asked[start : start + MAX_SITES]))


def results_to_pb(results: extensions.analytics.Results, *, with_models: bool) -> Iterator[operations_pb2.Query]:
    """Yield the results of a query's analyses in parts."""
    if not with_models:
        results = results.model_copy(update={"results": tuple(map(_withhold_model, results.results))})
    text = results.model_dump_json()
    for start in range(0, len(text), MAX_RESULT_CHARACTERS):
        yield operations_pb2.Query(results_json=[text[start : start + MAX_RESULT_CHARACTERS]])


def _withhold_model(result: extensions.analytics.Result) -> extensions.analytics.Result:
    if not result.model_json:
        return result
    warning = "the model is not included: only the query's submitter and administrators can fetch it"
    return result.model_copy(update={"model_json": "", "warnings": (*result.warnings, warning)})


def query_summary_to_pb(stored: StoredQuery) -> operations_pb2.Query:
    """Convert a query, without its definition, results and participants."""
    return operations_pb2.Query(
        id=stored.id,
        name=stored.query.name,
        state=stored.state,
        reason=stored.reason,
        created_unix_seconds=stored.created,
        finished_unix_seconds=stored.finished or 0.0,
        submitter=stored.submitter,
    )


def _asked_site_to_pb(asked: AskedSite) -> operations_pb2.AskedSite:
    return operations_pb2.AskedSite(site=asked.site, verdict=asked.verdict, code=asked.code, reason=asked.reason)


def _list_all_notices(fed: Federation, run: Run) -> list[Notice]:
    notices = [*list_notices(fed, run), *list_code_notices(fed, run)]
    codes = {notice.code for notice in notices}
    reviewed = list_training_notices(list_reviews(fed, run.id))  # they are recorded only when a round opens
    return notices + [notice for notice in reviewed if notice.code not in codes]
