"""Conversion of messages to and from protobuf; see ``assignments`` for assignments.

Decoding raises ``ProtocolError`` if a field is missing or out of bounds, and no other exception for any input.

``messages`` documents the fields. A ``Question`` is a federated analytics query, a parcel is a site-to-site message
that the server relays, and a ``SecureMessage`` belongs to secure aggregation.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import asdict

from ..errors import ProtocolError
from ..models.structure import ENCODING
from .address import MAX_ADDRESSES
from .assignments import assignment_from_pb, assignment_to_pb, counted_from_pb, counted_to_pb, work_from_pb, work_to_pb
from .bounds import (
    LEDGER_STATE_BYTES,
    MAX_COMMITTEE_BYTES,
    MAX_EXAMPLES,
    MAX_EXCHANGE_KEYS,
    MAX_EXTRAS_BYTES,
    MAX_FEATURES,
    MAX_INLINE_BYTES,
    MAX_LABEL_BYTES,
    MAX_MASKED_BYTES,
    MAX_OBJECTIONS,
    MAX_PEER_RECORD_BYTES,
    MAX_PROPOSAL_BYTES,
    MAX_PROPOSED_SITES,
    MAX_QUERY_BYTES,
    MAX_REASON_LENGTH,
    MAX_ROUND,
    MAX_SCHEMA_BYTES,
    MAX_SEAL_BYTES,
    MAX_SILENCE_SECONDS,
    MAX_TASKS,
    MAX_WATERMARK_BYTES,
    MAX_WATERMARKS,
    MAX_WORDS_BYTES,
    filter_counts,
    filter_metrics,
    filter_omitted,
    printable,
    require_digest,
    require_evaluation_privacy,
    require_examples,
    require_identifier,
    require_round,
    require_size,
)
from .channel import SECURE_BYTES
from .code import code_from_pb, code_to_pb
from .fields import to_pb
from .messages import (
    Assignment,
    CodeReport,
    CommitteeKeys,
    CommitteeRelease,
    CommitteeRequest,
    Delivery,
    Evaluation,
    Heartbeat,
    Hello,
    InlineReceipt,
    InlineUpdate,
    KeysInUse,
    LayerReport,
    LedgerReceipt,
    LedgerState,
    Outcome,
    ParcelTaken,
    ParcelWaits,
    Phase,
    Ping,
    PrivacyReport,
    PublishedRoster,
    Question,
    Ready,
    Receipt,
    Refusal,
    Release,
    ReviewRequest,
    SchemaRequest,
    SecureMessage,
    ServerMessage,
    SiteMessage,
    SplitRequest,
    StudyDecision,
    StudyEnd,
    StudyProposal,
    StudyReview,
    TaskOffer,
    TaskSchema,
    UploadHeader,
    Watermark,
    Welcome,
)
from .objections import NUMBERINGS, objections_from_pb, objections_to_pb
from .timelines import timeline_to_pb, timelines_from_pb, transfer_from_pb, transfer_to_pb
from .v1 import common_pb2, session_pb2, transfer_pb2

_OUTCOMES = {
    Outcome.COUNTED: session_pb2.OUTCOME_COUNTED,
    Outcome.REJECTED: session_pb2.OUTCOME_REJECTED,
    Outcome.LATE: session_pb2.OUTCOME_LATE,
    Outcome.CANCELLED: session_pb2.OUTCOME_CANCELLED,
}
_OUTCOMES_FROM_PB = {number: outcome for outcome, number in _OUTCOMES.items()}


# The session stream


def site_message_to_pb(message: SiteMessage) -> session_pb2.SiteMessage:
    """Encode a message from a site."""
    match message:
        case Hello():
            offers = [session_pb2.TaskOffer(name=t.name, code_sha256=t.code_sha256) for t in message.tasks]
            hello = to_pb(session_pb2.Hello, message, tasks=offers, features=sorted(message.features))
            return session_pb2.SiteMessage(hello=hello)
        case Heartbeat():
            work = work_to_pb(message.work) if message.work else None
            timelines, download = map(timeline_to_pb, message.timelines), transfer_to_pb(message.download)
            beat = session_pb2.Heartbeat(
                work=work, progress=message.progress, timelines=timelines, download=download, queued=message.queued
            )
            return session_pb2.SiteMessage(heartbeat=beat)
        case Refusal():
            refusal = session_pb2.Refusal(
                work=work_to_pb(message.work),
                code=message.code,
                reason=message.reason[:MAX_REASON_LENGTH],
                objections=objections_to_pb(message.objections),
            )
            return session_pb2.SiteMessage(refusal=refusal)
        case Evaluation():
            evaluation = to_pb(
                session_pb2.Evaluation,
                message,
                work=work_to_pb(message.work),
                metrics=dict(message.metrics),
                omitted=dict(message.omitted),
            )
            return session_pb2.SiteMessage(evaluation=evaluation)
        case SecureMessage():
            return session_pb2.SiteMessage(secure=_secure_to_pb(message))
        case Delivery():
            return session_pb2.SiteMessage(delivery=_delivery_to_pb(message))
        case ParcelTaken():
            taken = session_pb2.ParcelTaken(
                sealed_sha256=message.sealed_sha256, code=message.code, reason=message.reason[:MAX_REASON_LENGTH]
            )
            return session_pb2.SiteMessage(parcel_taken=taken)
        case Ready():
            ready = session_pb2.Ready(work=work_to_pb(message.work), model_sha256=message.model_sha256)
            return session_pb2.SiteMessage(ready=ready)
        case PrivacyReport():
            return session_pb2.SiteMessage(privacy_report=common_pb2.PrivacyReport(**asdict(message)))
        case InlineUpdate(number, header, content):
            update = session_pb2.InlineUpdate(number=number, header=upload_header_to_pb(header), content=content)
            return session_pb2.SiteMessage(update=update)
        case TaskSchema():
            return session_pb2.SiteMessage(task_schema=session_pb2.TaskSchema(**asdict(message)))
        case CommitteeKeys():
            return session_pb2.SiteMessage(committee_keys=session_pb2.CommitteeKeys(**asdict(message)))
        case StudyDecision():
            return session_pb2.SiteMessage(study_decision=session_pb2.StudyDecision(**asdict(message)))
        case StudyReview():
            fields = asdict(message) | {"objections": objections_to_pb(message.objections)}
            fields["code"] = code_to_pb(message.code)
            return session_pb2.SiteMessage(study_review=session_pb2.StudyReview(**fields))
        case CodeReport(work, code, columns, accepts):
            return session_pb2.SiteMessage(
                code_report=session_pb2.CodeReport(
                    work=work_to_pb(work), code=code_to_pb(code), differing_columns=columns, accepts_columns=accepts
                )
            )
        case LedgerState():
            return session_pb2.SiteMessage(ledger_state=session_pb2.LedgerState(**asdict(message)))
        case Ping():
            return session_pb2.SiteMessage(ping=session_pb2.Ping())


def site_message_from_pb(message: session_pb2.SiteMessage) -> SiteMessage:
    """Decode and validate a message from a site."""
    match message.WhichOneof("body"):
        case "hello":
            return _hello_from_pb(message.hello)
        case "heartbeat":
            beat = message.heartbeat
            work = work_from_pb(beat.work) if beat.HasField("work") else None
            return Heartbeat(
                work, beat.progress, timelines_from_pb(beat.timelines), transfer_from_pb(beat.download), beat.queued
            )
        case "refusal":
            refusal = message.refusal
            code = require_identifier(refusal.code, "refusal code")
            objections = objections_from_pb(refusal.objections)
            return Refusal(work_from_pb(refusal.work), code, printable(refusal.reason), objections)
        case "evaluation":
            evaluation = message.evaluation
            return Evaluation(
                work_from_pb(evaluation.work),
                require_digest(evaluation.model_sha256, "model_sha256"),
                require_examples(evaluation.num_examples),
                filter_metrics(evaluation.metrics),
                evaluation.attempt,
                require_size(
                    evaluation.seal.encode(),
                    MAX_SEAL_BYTES,
                    "the signed entry count and hash of the site's privacy ledger",
                ).decode(),
                evaluation.leaves,
                filter_counts(evaluation.counts),
                evaluation.overlaps,
                require_evaluation_privacy(evaluation.privacy_json),
                filter_omitted(evaluation.omitted),
                require_size(evaluation.extras.encode(), MAX_EXTRAS_BYTES, "the site's statistics").decode(),
            )
        case "secure":
            return _secure_from_pb(message.secure)
        case "delivery":
            return _delivery_from_pb(message.delivery)
        case "parcel_taken":
            taken = message.parcel_taken
            code = require_identifier(taken.code, "refusal code") if taken.code else ""
            return ParcelTaken(require_digest(taken.sealed_sha256, "sealed_sha256"), code, printable(taken.reason))
        case "privacy_report":
            return _parse_privacy_report(message.privacy_report)
        case "ready":
            return Ready(work_from_pb(message.ready.work), require_digest(message.ready.model_sha256, "model_sha256"))
        case "update":
            header = upload_header_from_pb(message.update.header)
            content = require_size(message.update.content, MAX_INLINE_BYTES, "an update on the session")
            if len(content) != header.num_bytes:
                raise ProtocolError(f"the update has {len(content)} bytes, but its header announces {header.num_bytes}")
            return InlineUpdate(message.update.number, header, content)
        case "task_schema":
            reply = message.task_schema
            schema = require_size(reply.schema_json, MAX_SCHEMA_BYTES, "the description of a task")
            return TaskSchema(require_identifier(reply.task, "a task's name"), schema, printable(reply.refusal))
        case "committee_keys":
            keys = message.committee_keys
            record = require_size(keys.record, MAX_PEER_RECORD_BYTES, "the site's committee peer record")
            return CommitteeKeys(record, _exchange_keys_from_pb(keys.held))
        case "study_decision":
            return _decision_from_pb(message.study_decision)
        case "study_review":
            return _review_from_pb(message.study_review)
        case "code_report":
            coded = message.code_report
            columns = tuple(printable(name[:64]) for name in coded.differing_columns[:10])
            return CodeReport(work_from_pb(coded.work), code_from_pb(coded.code), columns, coded.accepts_columns)
        case "ledger_state":
            state = message.ledger_state
            return LedgerState(state.number, require_size(state.sealed, LEDGER_STATE_BYTES, "the site's ledger state"))
        case "ping":
            return Ping()
        case _:
            raise ProtocolError("the site sent an empty message")


def server_message_to_pb(message: ServerMessage) -> session_pb2.ServerMessage:
    """Encode a message from the server."""
    match message:
        case Welcome():
            welcome = to_pb(session_pb2.Welcome, message)
            return session_pb2.ServerMessage(welcome=welcome)
        case Assignment():
            return session_pb2.ServerMessage(assignment=assignment_to_pb(message))
        case Release():
            release = session_pb2.Release(
                work=work_to_pb(message.work),
                outcome=_OUTCOMES[message.outcome],
                reason=message.reason,
                counted=counted_to_pb(message.counted),
                run_ended=message.run_ended,
            )
            return session_pb2.ServerMessage(release=release)
        case SecureMessage():
            return session_pb2.ServerMessage(secure=_secure_to_pb(message))
        case Question():
            question = session_pb2.Question(
                work=work_to_pb(message.work), query_json=message.query_json, cohort_size=message.cohort_size
            )
            return session_pb2.ServerMessage(question=question)
        case ParcelWaits():
            return session_pb2.ServerMessage(parcel_waits=session_pb2.ParcelWaits(label=message.label))
        case Watermark():
            mark = session_pb2.Watermark(run=message.run, token=message.token, rewind=message.rewind)
            return session_pb2.ServerMessage(watermark=mark)
        case InlineReceipt(number, receipt):
            reply = session_pb2.InlineReceipt(number=number, receipt=receipt_to_pb(receipt) if receipt else None)
            return session_pb2.ServerMessage(receipt=reply)
        case PublishedRoster():
            return session_pb2.ServerMessage(roster=message.signed)
        case Delivery():
            return session_pb2.ServerMessage(lost=_delivery_to_pb(message))
        case CommitteeRequest():
            return session_pb2.ServerMessage(committee_request=session_pb2.CommitteeRequest(**asdict(message)))
        case CommitteeRelease():
            return session_pb2.ServerMessage(committee_release=session_pb2.CommitteeRelease(**asdict(message)))
        case KeysInUse():
            return session_pb2.ServerMessage(keys_in_use=session_pb2.KeysInUse(**asdict(message)))
        case SchemaRequest():
            return session_pb2.ServerMessage(schema_request=session_pb2.SchemaRequest(task=message.task))
        case SplitRequest(link, site, assignment):
            split = session_pb2.SplitRequest(link=link, site=site, assignment=assignment_to_pb(assignment))
            return session_pb2.ServerMessage(split_request=split)
        case StudyProposal():
            return session_pb2.ServerMessage(study_proposal=session_pb2.StudyProposal(**asdict(message)))
        case StudyEnd():
            return session_pb2.ServerMessage(study_end=session_pb2.StudyEnd(**asdict(message)))
        case ReviewRequest():
            return session_pb2.ServerMessage(review_request=session_pb2.ReviewRequest(**asdict(message)))
        case LedgerReceipt(number):
            return session_pb2.ServerMessage(ledger_receipt=session_pb2.LedgerReceipt(number=number))
        case Ping():
            return session_pb2.ServerMessage(ping=session_pb2.Ping())


def server_message_from_pb(message: session_pb2.ServerMessage) -> ServerMessage:
    """Decode and validate a message from the server."""
    match message.WhichOneof("body"):
        case "welcome":
            welcome = message.welcome
            beat = welcome.heartbeat_seconds
            if not 0 < beat <= 3600:
                raise ProtocolError(f"the server asks for a heartbeat every {beat} s, expected 0 to 3600")
            return Welcome(
                printable(welcome.version),
                printable(welcome.federation),
                welcome.unix_seconds,
                beat,
                tuple(map(printable, welcome.addresses[:MAX_ADDRESSES])),
                welcome.instance,
                require_size(welcome.ledger_state, LEDGER_STATE_BYTES, "the site's ledger state"),
            )
        case "ledger_receipt":
            return LedgerReceipt(message.ledger_receipt.number)
        case "ping":
            return Ping()
        case "receipt":
            reply = message.receipt
            return InlineReceipt(reply.number, receipt_from_pb(reply.receipt) if reply.HasField("receipt") else None)
        case "assignment":
            return assignment_from_pb(message.assignment)
        case "release":
            release = message.release
            outcome = _OUTCOMES_FROM_PB.get(release.outcome)
            if outcome is None:
                raise ProtocolError(f"the server ended an assignment with the unknown outcome {release.outcome}")
            return Release(
                work_from_pb(release.work),
                outcome,
                printable(release.reason),
                counted_from_pb(release),
                release.run_ended,
            )
        case "secure":
            return _secure_from_pb(message.secure)
        case "question":
            return _question_from_pb(message.question)
        case "parcel_waits":
            return ParcelWaits(require_size(message.parcel_waits.label, MAX_LABEL_BYTES, "a gossip message's header"))
        case "watermark":
            mark = message.watermark
            token = require_size(mark.token, MAX_WATERMARK_BYTES, "a watermark")
            return Watermark(require_identifier(mark.run, "the run's id"), token, mark.rewind)
        case "roster":
            return PublishedRoster(require_size(message.roster, SECURE_BYTES, "the roster"))
        case "lost":
            return _delivery_from_pb(message.lost)
        case "committee_request":
            return _committee_request_from_pb(message.committee_request)
        case "committee_release":
            over = message.committee_release
            return CommitteeRelease(require_identifier(over.run, "run"), require_round(over.round))
        case "keys_in_use":
            keys = message.keys_in_use
            (current,) = _exchange_keys_from_pb([keys.current])
            return KeysInUse(current, _exchange_keys_from_pb(keys.in_use), keys.rotate)
        case "split_request":
            split = message.split_request
            if (served := assignment_from_pb(split.assignment)).split is None:
                raise ProtocolError("the server's request to the split worker has no [split] table")
            return SplitRequest(require_identifier(split.link, "link"), require_identifier(split.site, "site"), served)
        case "schema_request":
            return SchemaRequest(require_identifier(message.schema_request.task, "a task's name"))
        case "study_proposal":
            return _proposal_from_pb(message.study_proposal)
        case "review_request":
            return _review_request_from_pb(message.review_request)
        case "study_end":
            end = message.study_end
            outcome_name = require_identifier(end.outcome, "a study's outcome")
            return StudyEnd(require_identifier(end.run, "run"), outcome_name, end.prefers_best)
        case _:
            raise ProtocolError("the server sent an empty message")


# The transfer streams


def upload_header_to_pb(header: UploadHeader) -> transfer_pb2.UploadHeader:
    """Encode an upload header."""
    return to_pb(transfer_pb2.UploadHeader, header, metrics=dict(header.metrics))


def upload_header_from_pb(message: transfer_pb2.UploadHeader) -> UploadHeader:
    """Decode and validate an upload header."""
    return UploadHeader(
        run=require_identifier(message.run, "run"),
        round=require_round(message.round),
        model_sha256=require_digest(message.model_sha256, "model_sha256"),
        layout_sha256=require_digest(message.layout_sha256, "layout_sha256"),
        num_bytes=message.num_bytes,
        sha256=require_digest(message.sha256, "sha256"),
        num_examples=require_examples(message.num_examples),
        num_steps=min(message.num_steps, MAX_EXAMPLES),
        metrics=filter_metrics(message.metrics),
        masked=require_size(message.masked, MAX_MASKED_BYTES, "the signed message of a masked update"),
        allows_repeats=message.allows_repeats,
    )


def receipt_to_pb(receipt: Receipt) -> transfer_pb2.Receipt:
    """Encode a receipt."""
    return transfer_pb2.Receipt(accepted=receipt.accepted, code=receipt.code, reason=receipt.reason)


def receipt_from_pb(message: transfer_pb2.Receipt) -> Receipt:
    """Decode a receipt and sanitise its text."""
    return Receipt(message.accepted, printable(message.code), printable(message.reason))


def _hello_from_pb(message: session_pb2.Hello) -> Hello:
    if len(message.tasks) > MAX_TASKS:
        raise ProtocolError(f"the site offers {len(message.tasks)} tasks, at most {MAX_TASKS} are allowed")
    offers = tuple(
        TaskOffer(require_identifier(t.name, "a task's name"), require_digest(t.code_sha256, "code_sha256"))
        for t in message.tasks
    )
    seconds = message.unix_seconds if math.isfinite(message.unix_seconds) else 0.0
    record = require_size(message.peer_card, MAX_PEER_RECORD_BYTES, "the site's gossip peer record")
    tokens = tuple(require_size(one, MAX_WATERMARK_BYTES, "a watermark") for one in message.watermarks[:MAX_WATERMARKS])
    version = require_identifier(message.version, "version")
    return Hello(
        version,
        offers,
        seconds,
        record,
        tokens,
        require_size(message.committee_record, MAX_PEER_RECORD_BYTES, "the site's committee peer record"),
        message.without_data,
        frozenset(map(printable, message.features[:MAX_FEATURES])),
        committee_keys=_exchange_keys_from_pb(message.committee_keys),
        device=printable(message.device),
    )


def _proposal_from_pb(message: session_pb2.StudyProposal) -> StudyProposal:
    for text in (message.request_json, message.tabular_json, message.labels_json, message.base_state):
        require_size(text.encode(), MAX_PROPOSAL_BYTES, "the description of a study")
    return StudyProposal(
        require_identifier(message.run, "run"),
        message.request_json,
        message.is_query,
        min(message.num_sites, MAX_PROPOSED_SITES),
        message.tabular_json,
        require_size(message.signatures, MAX_PROPOSAL_BYTES, "the signatures of a study"),
        message.asks_review,
        message.model_sha256 and require_digest(message.model_sha256, "model_sha256"),
        min(message.rounds_done, MAX_ROUND),
        min(message.calibrated_rounds, MAX_ROUND),
        labels_json=message.labels_json,
        best_numbering=message.best_numbering,
        base_state=message.base_state,
        scale=tuple(message.scale),
        changes_sites=message.changes_sites,
        adds_site=message.adds_site,
        seats_server=message.seats_server,
        members=require_size(message.members, MAX_PROPOSAL_BYTES, "the names of a roster"),
    )


def _review_request_from_pb(message: session_pb2.ReviewRequest) -> ReviewRequest:
    require_size(message.plan_json.encode(), MAX_PROPOSAL_BYTES, "the description of a study")
    require_size(",".join(message.queries_json).encode(), MAX_PROPOSAL_BYTES, "the queries of a study")
    return ReviewRequest(
        require_identifier(message.id, "a review's id"),
        message.plan_json,
        min(message.num_sites, MAX_PROPOSED_SITES),
        message.model_sha256 and require_digest(message.model_sha256, "model_sha256"),
        tuple(message.queries_json),
    )


def _review_from_pb(message: session_pb2.StudyReview) -> StudyReview:
    if message.metrics not in ("exact", "private", "none"):
        raise ProtocolError(f"a site's review of a study offers the unknown metrics {message.metrics[:80]!r}")
    if message.numbering not in NUMBERINGS:
        raise ProtocolError(f"a site's review of a study has the unknown numbering {message.numbering[:80]!r}")
    run, sha256 = require_identifier(message.run, "run"), require_digest(message.sha256, "sha256")
    objections = objections_from_pb(message.objections)
    return StudyReview(
        run,
        sha256,
        objections,
        message.metrics,
        message.has_budget,
        message.sites_needed,
        warnings=tuple(map(printable, message.warnings[:MAX_OBJECTIONS])),
        notes=tuple(map(printable, message.notes[:MAX_OBJECTIONS])),
        numbering=message.numbering,
        structure=message.structure if re.fullmatch(ENCODING, message.structure) else "",
        layers=LayerReport(printable(message.layers.head), message.layers.is_drowned),
        training_seconds=message.training_seconds,
        training_size=message.training_size,
        code=code_from_pb(message.code) if message.HasField("code") else None,
    )


def _decision_from_pb(message: session_pb2.StudyDecision) -> StudyDecision:
    if message.state not in ("waiting", "approved", "declined", "withdrawn"):
        raise ProtocolError(f"a site's decision about a study has the unknown state {message.state[:80]!r}")
    run, sha256 = require_identifier(message.run, "run"), require_digest(message.sha256, "sha256")
    return StudyDecision(run, sha256, message.state, printable(message.reason))


def _exchange_keys_from_pb(keys: Sequence[bytes]) -> tuple[bytes, ...]:
    if len(keys) > MAX_EXCHANGE_KEYS:
        raise ProtocolError(f"a message lists {len(keys)} exchange keys, at most {MAX_EXCHANGE_KEYS} are allowed")
    return tuple(require_size(key, 32, "an exchange key") for key in keys)


def _committee_request_from_pb(message: session_pb2.CommitteeRequest) -> CommitteeRequest:
    seconds = message.silence_seconds
    if not 0 < seconds <= MAX_SILENCE_SECONDS:
        raise ProtocolError(f"a committee job's timeout is {seconds} s, expected 0 to {MAX_SILENCE_SECONDS:g}")
    return CommitteeRequest(require_size(message.job, MAX_COMMITTEE_BYTES, "a committee job"), seconds)


def _parse_privacy_report(message: common_pb2.PrivacyReport) -> PrivacyReport:
    epsilons = message.training_epsilon, message.held_out_epsilon, message.unmasked_epsilon
    if not (all(epsilon >= 0 for epsilon in epsilons) and 0 < message.delta < 1):
        raise ProtocolError("a privacy report is out of range, expected ε ≥ 0 and 0 < δ < 1")
    if message.unit not in ("", "example", "person"):
        raise ProtocolError('a privacy report has an unknown unit, expected "example" or "person"')
    is_shared = message.HasField("colluders")
    return PrivacyReport(
        require_identifier(message.run, "run"),
        require_round(message.round),
        message.training_epsilon,
        message.held_out_epsilon if message.HasField("held_out_epsilon") else None,
        message.delta,
        message.disjoint,
        unit=message.unit or "example",
        colluders=message.colluders if is_shared else None,
        unmasked_epsilon=message.unmasked_epsilon if is_shared else None,
    )


def _delivery_to_pb(message: Delivery) -> session_pb2.Delivery:
    return to_pb(session_pb2.Delivery, message, work=work_to_pb(message.work))


def _delivery_from_pb(message: session_pb2.Delivery) -> Delivery:
    return Delivery(
        work_from_pb(message.work),
        message.attempt,
        require_identifier(message.sender, "a sender"),
        require_identifier(message.receiver, "a receiver"),
        require_digest(message.sha256, "sha256") if message.sha256 else "",
    )


def _secure_to_pb(message: SecureMessage) -> session_pb2.SecureMessage:
    return session_pb2.SecureMessage(work=work_to_pb(message.work), body=message.body, words=message.words)


def _secure_from_pb(message: session_pb2.SecureMessage) -> SecureMessage:
    return SecureMessage(
        work_from_pb(message.work),
        require_size(message.body, SECURE_BYTES, "a secure aggregation message"),
        require_size(message.words, MAX_WORDS_BYTES, "the masked vector of a query"),
    )


def _question_from_pb(message: session_pb2.Question) -> Question:
    work = work_from_pb(message.work)
    if work.phase is not Phase.QUERY:
        raise ProtocolError(f"a query request has the phase {work.phase}, expected query")
    if len(message.query_json) > MAX_QUERY_BYTES:
        raise ProtocolError(f"a query has {len(message.query_json)} characters, expected at most {MAX_QUERY_BYTES}")
    return Question(work, message.query_json, message.cohort_size)
