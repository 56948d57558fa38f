"""Convert the protobuf messages of the Operations service to the client's results.

Heavy modules are imported on use, so that ``--help`` stays fast.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import fields
from functools import cache
from typing import TYPE_CHECKING, Any, cast

from ...core import extensions
from ...core.class_names import parse_names
from ...metrics.labels import list_site_averages
from ...privacy.lineage import read_lineage
from .privacy import combine_guarantees, describe_privacy, read_guarantees
from .results import (
    AmendedRun,
    AuditEntry,
    Event,
    Member,
    Notice,
    Participation,
    QueryResult,
    QuerySite,
    QuerySummary,
    Round,
    Run,
    RunState,
    RunSummary,
    SiteCode,
    SiteShare,
    describe_notices,
)

if TYPE_CHECKING:
    from ...protos.v1 import operations_pb2


def from_pb(kind: Any, message: Any, /, **converted: Any) -> Any:
    """Build a result from the ``converted`` values and the other fields of the same name in a message."""
    shared = [field.name for field in fields(kind) if field.name in message.DESCRIPTOR.fields_by_name]
    return kind(**{name: getattr(message, name) for name in shared} | converted)


def read_summary(message: operations_pb2.Run) -> RunSummary:
    """Convert a run, without its rounds."""
    return from_pb(
        RunSummary,
        message,
        state=cast("RunState", message.state),
        created=message.created_unix_seconds,
        best_sha256=message.best_sha256 or None,
        plan=json.loads(message.plan_json or "{}"),
        notices=tuple(Notice(**fields) for fields in describe_notices(message.notices)),
    )


def append_round(run: operations_pb2.Run, message: operations_pb2.Round) -> None:
    """Add a round to a run. A large round arrives in several messages with the same number."""
    if run.rounds and run.rounds[-1].number == message.number:
        run.rounds[-1].MergeFrom(message)
    else:
        run.rounds.append(message)


def read_run(message: operations_pb2.Run) -> Run:
    """Convert a run from ``operator.show``, with its rounds."""
    summary, guarantees = read_summary(message), read_guarantees(message)
    accounts = [round.account_json for round in message.rounds]
    completed = {round.number for round in message.rounds if round.state in ("committed", "evaluated")}
    rounds = tuple(_read_round(one, completed, gossip=summary.plan["gossip"] is not None) for one in message.rounds)
    return Run(
        **vars(summary),
        calibrated_rounds=message.calibrated_rounds or None,
        privacy=describe_privacy(summary.plan, accounts, guarantees, message.calibrated_rounds, message.lineage_json),
        privacy_by_site=guarantees,
        earlier_runs=read_lineage(message.lineage_json).runs,
        combined_privacy_by_site=combine_guarantees(message.lineage_json, guarantees),
        rounds=rounds,
        sites=_count_shares(rounds, message.site_statuses),
        code=tuple(SiteCode(**entry) for entry in json.loads(message.code_json or "[]")),
        labels=parse_names(message.labels_json) or _read_evaluated_labels(rounds),
    )


def _read_evaluated_labels(rounds: Sequence[Round]) -> tuple[str, ...]:
    """Return the class names of a tabular run, which only its evaluations have."""
    return next((tuple(one.pooled.get("labels", ())) for one in reversed(rounds) if one.pooled), ())


def read_amended(message: operations_pb2.AmendRunReply) -> AmendedRun:
    """Convert the reply to an amendment."""
    (notice,) = describe_notices([message.notice])
    return AmendedRun(**vars(read_summary(message.run)), amendment=Notice(**notice))


def read_event(message: operations_pb2.RunEvent) -> Event:
    """Convert an event."""
    return from_pb(
        Event, message, time=message.unix_seconds, metrics=dict(message.metrics), run=read_summary(message.run)
    )


def read_member(message: operations_pb2.Site) -> Member:
    """Convert a site or an operator."""
    from ...privacy.secagg.crypto.signing import site_id

    return from_pb(
        Member,
        message,
        last_seen=message.last_seen_unix_seconds,
        certificate_expires=message.certificate_expires_unix_seconds,
        tasks=tuple(message.tasks),
        signing_key_id=site_id(message.signing_key).hex() if message.signing_key else "",
    )


def read_audit_entry(message: operations_pb2.AuditEntry) -> AuditEntry:
    """Convert an entry of the audit log."""
    fields = {"truncated": f"{message.fields_json}…"} if message.truncated else json.loads(message.fields_json)
    fields.pop("actor", None)
    return from_pb(AuditEntry, message, time=message.unix_seconds, fields=fields)


def read_query_summary(message: operations_pb2.Query) -> QuerySummary:
    """Convert a query, without its definition, results and participants."""
    return from_pb(
        QuerySummary, message, created=message.created_unix_seconds, finished=message.finished_unix_seconds or None
    )


def parse_results(message: operations_pb2.Query) -> extensions.analytics.Results:
    """Return the results of an answered query's analyses, with the query, its purpose and its date."""
    origin = {
        "query_json": message.query_json,
        "purpose": message.purpose,
        "approval_reference": message.approval_reference,
        "finished": message.finished_unix_seconds,
    }
    return extensions.analytics.Results.model_validate_json("".join(message.results_json)).model_copy(update=origin)


def read_query(message: operations_pb2.Query) -> QueryResult:
    """Convert a query from ``operator.show_query``."""
    return QueryResult(
        **vars(read_query_summary(message)),
        query=json.loads(message.query_json),
        answers=extensions.analytics.read_misfit_counts(extensions.analytics.Answers.from_json(message.answer_json))
        if message.answer_json
        else None,
        sites=tuple(QuerySite(site=s.site, verdict=s.verdict, code=s.code, reason=s.reason) for s in message.sites),
        results=parse_results(message) if message.results_json else None,
        progress=message.progress,
    )


def _count_shares(rounds: Sequence[Round], statuses: Mapping[str, str]) -> tuple[SiteShare, ...]:
    from ..storage.records import EXCLUDED

    parts = [part for round in rounds for part in round.participations]
    updates = [part for part in parts if part.phase == "train"]
    asked = Counter(part.site for part in updates)
    counted = Counter(part.site for part in updates if part.counted_in)
    excluded = Counter(part.site for part in updates if part.code == EXCLUDED)
    num_rounds = sum(round.complete for round in rounds)
    return tuple(
        SiteShare(
            site=site,
            status=statuses.get(site, ""),
            num_asked=asked[site],
            num_counted=counted[site],
            num_excluded=excluded[site],
            share=counted[site] / num_rounds if num_rounds else None,
        )
        for site in sorted({*statuses, *(part.site for part in parts)})
    )


def _read_round(message: operations_pb2.Round, completed: Container[int], *, gossip: bool) -> Round:
    pooled = json.loads(message.pooled_json) if message.pooled_json else None
    return from_pb(
        Round,
        message,
        model_sha256=message.model_sha256 or None,
        num_deliveries=message.num_deliveries if gossip else None,
        num_models=message.num_models if gossip else None,
        started=message.started_unix_seconds,
        finished=message.finished_unix_seconds or None,
        training_metrics=dict(message.training_metrics),
        evaluation_metrics=dict(message.evaluation_metrics),
        account=json.loads(message.account_json) if message.account_json else None,
        participations=tuple(_read_participation(part, completed) for part in message.participations),
        site_averages=list_site_averages(message.evaluation_metrics, pooled),
        pooled=pooled,
    )


def _read_participation(message: operations_pb2.Participation, completed: Container[int]) -> Participation:
    return from_pb(
        Participation,
        message,
        phase=_name_phase(message.phase),
        metrics=dict(message.metrics),
        weight=message.weight if message.HasField("weight") else None,
        score=message.score if message.HasField("score") else None,
        seal=message.seal or None,
        counted_in=message.counted_in if message.counted_in in completed else None,
    )


@cache
def _name_phase(number: int) -> str:
    from ...protos.v1 import common_pb2

    return common_pb2.Phase.Name(number).removeprefix("PHASE_").lower()
