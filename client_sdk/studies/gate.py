"""The running site's side of studies: record proposals, admit only approved work, and record what is sent."""

from __future__ import annotations

import json
import logging
import math
import time
from dataclasses import replace
from functools import cached_property

from ...core.configuration import load, validate_json
from ...core.logs import log_event
from ...core.protections import MODES
from ...errors import SiteVeto
from ...plan import Plan
from ...privacy.analytics.query import Query
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ...protos.messages import Assignment, Phase, Question, StudyDecision, StudyProposal
from ..config import SiteConfig
from ..home import SiteHome
from ..ledger.balance import Share
from ..ledger.entries import Use
from ..policy import Policy
from ..run_keys import has_run_key
from .entries import Deviation, Disclosure, DisclosureKind, Ending, Proposal
from .history import Consent, History, identify
from .intake import FindCode, check_proposal, describe_assignment, describe_question, place_proposal
from .record import StudyRecord
from .terms import SPARE_ROUNDS, find_excess, find_session_excess, read_terms

log = logging.getLogger(__name__)

MAX_ANSWERS = 2  # the server tries a query, or a step of an analysis, twice
AWAITING = "awaits the approval of the site's administrator"  # the server retries a refusal with these words
UNINVITED = "work from this site"  # of a study that is only for other sites
_TRAINED: tuple[DisclosureKind, ...] = ("update", "masked update", "encrypted update", "secret shares", "activations")
_EVALUATED: tuple[DisclosureKind, ...] = ("metrics", "masked metrics", "evaluation activations")


class StudyGate:
    """The checks on all work for a study. The policy and the record are read anew for each.

    Methods may be called from any thread. They raise ``SiteVeto`` to refuse, ``ConfigError`` if the policy is invalid,
    and ``StoreError`` if the record is damaged or unwritable.
    """

    def __init__(self, home: SiteHome) -> None:
        self._home = home
        self._record = StudyRecord(home)

    @cached_property
    def _name(self) -> str:
        return load(SiteConfig, self._home.config).name

    def receive(self, message: StudyProposal, find_code: FindCode) -> None:
        """Record a proposal unless it repeats the last one."""
        policy = load(Policy, self._home.policy)
        with self._record.held() as histories:
            if (proposal := place_proposal(histories, message, self._home, policy, find_code, time.time())) is not None:
                self._record.append(proposal)
                log_event(log, "study_proposed", study=proposal.study, run=proposal.run, name=proposal.name)
            self._set_outcome(histories.by_run[message.run], message.run, "")

    def end(self, run: str, outcome: str) -> None:
        """Record that a run or query has ended, if the site knows it."""
        with self._record.read() as histories:
            if run in histories.by_run:
                self._set_outcome(histories.by_run[run], run, outcome)

    def end_undescribed(self, run: str) -> None:
        """Record the end of a run or query whose server is too old to describe it, or to say how it has ended."""
        with self._record.read() as histories:
            history = histories.by_run.get(run)
            if history is not None and not any(one.request_json for one in history.proposals):
                self._set_outcome(history, run, "ended")

    def admit(self, assignment: Assignment) -> None:
        """Check an assignment before anything is read or sent for it."""
        policy, run = load(Policy, self._home.policy), assignment.work.run
        with self._record.held() as histories:
            if run not in histories.by_run:
                self._record.append(describe_assignment(assignment, policy, time.time()))
            history = histories.by_run[run]
            if has_run_key(self._home, run):
                _admit_encrypted(history, policy, assignment)
            if (plan := self._find_plan(history, run, policy)) is not None:
                kinds = _EVALUATED if assignment.work.phase is Phase.EVALUATE else _TRAINED
                signed_rounds = max(one.signed_rounds for one in history.proposals if one.run == run)
                excess = (
                    ("" if plan.cohort.admits(self._name) else UNINVITED)
                    or find_excess(plan, assignment, signed_rounds)
                    or _find_repetition(history, plan, policy, kinds, assignment.work.round, assignment.model_sha256)
                )
                self._handle_excess(history, run, policy, excess)
                self._set_outcome(history, run, "")  # a study that seems to have ended could not be stopped

    def admit_query(self, question: Question) -> None:
        """Check a query, or the pooling of an evaluation, before anything is read or sent for it."""
        policy, evaluation = load(Policy, self._home.policy), question.work.pooled_evaluation
        run = (evaluation or question.work).run
        with self._record.held() as histories:
            if run not in histories.by_run and evaluation is None:
                self._record.append(describe_question(question, policy, time.time()))
            history = histories.by_run.get(run) or History(run)
            proposal = self._require_consent(history, run, policy)
            is_step = evaluation is None and _admit_step(history, proposal, question)
            if evaluation is None and proposal is not None and proposal.request_json:
                is_same = proposal.kind == "query" and _is_same_json(proposal.request_json, question.query_json)
                self._handle_excess(history, run, policy, "" if is_step or is_same else "another query")
                if (query := read_terms(proposal).query) and query.sites is not None and self._name not in query.sites:
                    self._handle_excess(history, run, policy, UNINVITED)
                self._set_outcome(history, run, "")

    def admit_code(self, run: str, code_sha256: str) -> None:
        """Check the code that is about to read the data. Other code than before makes a new version of the study."""
        policy = load(Policy, self._home.policy)
        with self._record.read() as histories:
            if (history := histories.by_run.get(run)) is None or (latest := history.find_latest(run)) is None:
                return
            if latest.code_sha256 != code_sha256:
                version = history.proposals[-1].version + 1
                self._record.append(replace(latest, code_sha256=code_sha256, version=version, unix_seconds=time.time()))
            if (proposal := self._require_consent(history, run, policy)) and proposal.code_sha256 != code_sha256:
                raise SiteVeto(f"the code of study {history.id} has changed, so the study {AWAITING}")

    def admit_session(self, session: SessionDescriptor) -> None:
        """Check a secure aggregation session before an update is masked for it."""
        policy = load(Policy, self._home.policy)
        with self._record.read() as histories:
            history = histories.by_run.get(session.run) or History(session.run)
            if (plan := self._find_plan(history, session.run, policy)) is not None:
                self._handle_excess(history, session.run, policy, find_session_excess(plan, session))

    def find_latest(self, run: str) -> tuple[Proposal | None, Consent]:
        """Return the latest proposal of a run or query, if any, and the site's consent to it.

        The consent is "waiting" whenever the study needs a new approval, whatever the cause.
        """
        policy = load(Policy, self._home.policy)
        with self._record.read() as histories:
            history = histories.by_run.get(run) or History(run)
            return history.find_latest(run), history.get_consent(needs_approval=policy.approve_studies)

    def find_min_sites(self, run: str) -> int:
        """Return the fewest sites over which the approval lets a run's metrics be pooled, or 0."""
        policy = load(Policy, self._home.policy)
        with self._record.read() as histories:
            plan = self._find_plan(histories.by_run.get(run) or History(run), run, policy)
        return plan.secure.min_sites if plan and policy.binds_studies else 0

    def find_share(self, use: Use) -> Share | None:
        """Return the lower of the limits that the approval and the policy set on the ε of a use's study."""
        cap = load(Policy, self._home.policy).limits_of(use.dataset).max_epsilon_per_study
        with self._record.read() as histories:
            history = histories.by_run.get(use.run) or History(use.run)
            runs, approval = frozenset({use.run, *use.statistics, *history.outcomes}), history.approval
        if approval and approval.epsilon is not None and (cap is None or approval.epsilon < cap):
            return Share(history.id, runs, approval.epsilon, "its approval")
        return None if cap is None else Share(history.id, runs, cap, "max_epsilon_per_study")

    def disclose(
        self,
        run: str,
        round: int,
        kind: DisclosureKind,
        num_bytes: int | None,
        sha256: str,
        *,
        recipient: str = "server",
        model_sha256: str = "",
        is_sent: bool = False,
    ) -> None:
        """Durably record something that is about to leave the site. It must not be sent if this raises.

        ``is_sent`` completes the entry of a stream that has ended, whatever the site's consent is by now.
        """
        policy = load(Policy, self._home.policy)
        with self._record.held() as histories:
            history = histories.by_run.get(run) or History(run)
            proposal = None if is_sent else self._require_consent(history, run, policy)
            sent = Disclosure(
                study=history.id,
                run=run,
                round=round,
                kind=kind,
                num_bytes=num_bytes,
                sha256=sha256,
                unix_seconds=time.time(),
                recipient=recipient,
                model_sha256=model_sha256,
            )
            if identify(sent) in history.disclosures:
                return
            if kind == "masked answer" and _count_answers(history, proposal, run, round) >= MAX_ANSWERS:
                self._handle_excess(history, run, policy, f"more than {MAX_ANSWERS} answers to one query")
            # The server can assign many jobs before the first one has a result.
            if proposal and (plan := read_terms(proposal).plan) and kind in (*_EVALUATED, *_TRAINED):
                kinds = _EVALUATED if kind in _EVALUATED else _TRAINED
                excess = _find_repetition(history, plan, policy, kinds, round, model_sha256)
                self._handle_excess(history, run, policy, excess)
            if kind in _EVALUATED and has_run_key(self._home, run):
                plan = _find_signed_plan(history, run)
                _refuse_unsigned(run, _find_repetition(history, plan, policy, _EVALUATED, round, model_sha256))
            self._record.append(sent)

    def stamp_files(self) -> tuple[tuple[int, int, int], ...] | None:
        """Return a cheap value that changes with the files behind ``list_decisions``, or None if one is missing."""
        try:
            found = [path.stat() for path in (self._home.policy, self._record.path)]
        except OSError:
            return None
        return tuple((one.st_ino, one.st_size, one.st_ctime_ns) for one in found)

    def list_decisions(self) -> list[StudyDecision]:
        """Return the site's position on each open run and query that needs approval or has been decided on."""
        policy, decisions = load(Policy, self._home.policy), []
        with self._record.read() as histories:
            for run, history in histories.by_run.items():
                if history.outcomes[run] or not (policy.approve_studies or history.decisions):
                    continue
                latest, reason = history.find_latest(run), history.decisions[-1].reason if history.decisions else ""
                sha256 = StudyProposal.hash(latest.request_json if latest else "")
                state = history.get_consent(needs_approval=policy.approve_studies)
                if (
                    policy.approve_studies
                    and state in ("waiting", "approved")
                    and (refusal := check_proposal(policy, latest))
                ):
                    state, reason = "waiting", refusal.reason  # the policy or the roster may yet change
                decisions.append(StudyDecision(run, sha256, state, reason))
        return decisions

    def _find_plan(self, history: History, run: str, policy: Policy) -> Plan | None:
        if (proposal := self._require_consent(history, run, policy)) is None:
            return None
        if (plan := read_terms(proposal).plan) is None and proposal.request_json:
            self._handle_excess(history, run, policy, "training in place of a query")
        return plan

    def _require_consent(self, history: History, run: str, policy: Policy) -> Proposal | None:
        """Return the proposal whose terms apply. An approval stays in force while a later version waits."""
        consent = history.get_consent(needs_approval=policy.approve_studies)
        if consent in ("declined", "withdrawn"):
            reason, verb = history.decisions[-1].reason, "declined" if consent == "declined" else "withdrawn from"
            raise SiteVeto(f"the site's administrator has {verb} study {history.id}{f': {reason}' if reason else ''}")
        latest = history.find_latest(run)
        if refusal := check_proposal(policy, latest):
            raise refusal.error
        if not policy.approve_studies:
            return latest
        if latest is None or not latest.request_json:
            raise SiteVeto("this site approves each study, but the server has not sent its plan: upgrade the server")
        if (approved := history.find_approved(run)) is None:
            raise SiteVeto(f"study {history.id} {AWAITING}")
        return approved

    def _handle_excess(self, history: History, run: str, policy: Policy, excess: str) -> None:
        """Refuse work that exceeds a study's terms, or note it if the policy does not bind studies to them."""
        if not excess:
            return
        if history.get_consent(needs_approval=policy.approve_studies) == "waiting":
            raise SiteVeto(f"study {history.id} now asks for {excess}, and {AWAITING}")
        if policy.binds_studies:
            raise SiteVeto(f"the server asks for {excess}, which is not part of study {history.id}")
        if not history.deviation:
            log_event(log, "study_deviates", logging.WARNING, study=history.id, excess=excess)
            self._record.append(Deviation(study=history.id, run=run, excess=excess, unix_seconds=time.time()))

    def _set_outcome(self, history: History, run: str, outcome: str) -> None:
        if history.outcomes[run] != outcome:
            self._record.append(Ending(study=history.id, run=run, outcome=outcome, unix_seconds=time.time()))


def _admit_encrypted(history: History, policy: Policy, assignment: Assignment) -> None:
    """Hold a homomorphic run to its signed plan under any policy, since metrics and refusals depend on its model."""
    work = assignment.work
    if not MODES[assignment.protection].hides_model or assignment.peers is not None:  # the site's state reveals it too
        raise SiteVeto(f"run {work.run} is encrypted, but the server asks for work without encryption")
    plan = _find_signed_plan(history, work.run)
    # More training only gives the server more ciphertexts, and a restored server adds rounds that nobody has signed.
    longer = plan.model_copy(update={"rounds": max(plan.rounds, assignment.rounds, work.round)})
    excess = find_excess(longer, assignment)
    if work.phase is Phase.EVALUATE and not excess:
        excess = _find_repetition(history, plan, policy, _EVALUATED, work.round, assignment.model_sha256)
    _refuse_unsigned(work.run, excess)


def _find_signed_plan(history: History, run: str) -> Plan:
    """Return a run's latest verified plan. The server can propose other plans at any time."""
    verified = [one for one in history.proposals if one.run == run and one.is_verified]
    if not verified or (plan := read_terms(verified[-1]).plan) is None:
        raise SiteVeto(f"run {run} is encrypted, but the server has not sent its signed plan")
    return plan


def _refuse_unsigned(run: str, excess: str) -> None:
    if excess:
        raise SiteVeto(
            f"run {run} is encrypted, and the server asks for {excess}, which no listed submitter has signed"
        )


def _admit_step(history: History, proposal: Proposal | None, question: Question) -> bool:
    """Return whether a request is a step of the proposed analyses. Whatever the policy, other steps are refused."""
    proposed = read_terms(proposal).query if proposal else None
    asked = validate_json(Query, question.query_json, "the query")
    if not asked.analyses and not (proposed and proposed.analyses):
        return False
    if asked.step is None or proposed is None or asked.model_copy(update={"step": None}).digest != proposed.digest:
        raise SiteVeto(f"the request is not a step of the analyses that the server has proposed as study {history.id}")
    return True


def _count_answers(history: History, proposal: Proposal | None, run: str, round: int) -> int:
    """Return how many answers were sent to a query or, if it has analyses, to the step in this round."""
    query = read_terms(proposal).query if proposal else None
    has_steps = bool(query and query.analyses)
    return sum(one.run == run and (one.round == round or not has_steps) for one in history.disclosures.values())


def _find_repetition(
    history: History, plan: Plan, policy: Policy, kinds: tuple[DisclosureKind, ...], round: int, model_sha256: str
) -> str:
    """Check that one more result, of one of these ``kinds``, does not give the server more than the plan states."""
    if plan.gossip is not None:  # the sites continue from their own models
        return ""
    results = {(round, model_sha256)}.union(*(history.models.get(kind, ()) for kind in kinds))
    named = {number for number, model in results if model}
    count = sum(bool(model) or number not in named for number, model in results)  # masked metrics name no model
    if count > plan.rounds + SPARE_ROUNDS:
        return f"results for more than {plan.rounds} models"
    if kinds != _EVALUATED or not plan.evaluation.every:
        return ""
    # A run is also evaluated at each end from which it was extended.
    extensions = len(history.decisions) - 1 if policy.approve_studies else history.proposals[-1].version - 1
    planned = math.ceil(plan.rounds / plan.evaluation.every)
    return f"more than {planned} evaluations" if count > planned + extensions + SPARE_ROUNDS else ""


def _is_same_json(one: str, other: str) -> bool:
    try:
        return bool(json.loads(one) == json.loads(other))
    except (ValueError, RecursionError):
        return False
