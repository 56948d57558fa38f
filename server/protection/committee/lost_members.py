"""Recovery from the loss of a committee member.

Until a stage's uploads are fixed, the sites share their stored updates anew with the next committee. Afterwards the
members accept no other uploads, so the round is aborted, and the next one starts from the same model. That is safe if
no update was shared yet, or if every contributor accepts a second aggregate of the model: the lost member and the
server may already have the first.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ....algorithms.private_training.selection import select_private_training
from ....algorithms.scaling.measuring_round import measures_columns
from ....errors import NotFound, RoundFailed, SiteVeto
from ....privacy.committee.protocol.descriptor import Stage
from ....privacy.committee.roster import NUM_MEMBERS, Candidate
from ....protos.messages import Outcome, Phase, Release, Work
from ...federation import Federation
from ...notices import record_notice
from ...rounds.membership import stop_waiting
from ...rounds.retries import announce_wait
from ...rounds.shortfall import format_reasons
from ...storage.committee import CommitteeStage
from ...storage.members import MemberState
from ...storage.records import ALIVE, Notice, Round, RoundState, Run, RunState, Verdict
from .candidates import INCOMPLETE, describe_missing_committee, find_record, find_refusal, list_allowed
from .jobs import release_rounds


class CommitteeLost(RoundFailed):
    """Fewer than four of the candidates that can open a stage's uploads will serve again."""


def report_absence(fed: Federation, site: str) -> None:
    """Update the reasons of committee runs after a site has come or gone. A round notices that only at its deadline."""
    committee = fed.rosters.latest_committee()
    if committee is None or site not in committee.names:
        return
    for run in fed.runs.all((RunState.RUNNING,)):
        last = fed.rounds.last(run.id)
        if last is None or last.protection != "committee":
            continue
        if last.model_sha256 and last.number >= run.plan.rounds:
            continue
        if run.reason and not run.reason.startswith(INCOMPLETE):
            continue
        if text := describe_missing_committee(fed, run.id):
            announce_wait(fed, run, last.number, text)
        elif run.reason:
            fed.runs.set_reason(run.id, "")


def release_replaced(fed: Federation) -> None:
    """Stop waiting for the offline candidates that the latest roster has replaced."""
    fed.sessions.announce_change()
    latest = fed.rosters.latest_committee()
    if latest is None:
        return
    before = fed.rosters.committee(latest.roster_version - 1)
    for site in before.names if before else ():
        if site in latest.names or fed.sessions.get(site):
            continue
        for run in fed.runs.all(ALIVE):
            if run.plan.protection == "committee":
                stop_waiting(fed, run, site)


def describe_loss(
    fed: Federation, run: Run, stage: CommitteeStage, refusals: Mapping[str, str], suspects: Collection[str] = ()
) -> str:
    """Name the candidates that are lost for good, if the others cannot form a committee. Otherwise return "".

    Args:
        refusals: The error code with which each candidate last refused a job of this stage.
        suspects: Candidates that are connected, but may have caused the jobs to fail.
    """
    allowed = list_allowed(stage.descriptor, (stage.uploads or {}).values())
    barred, keys, latest = fed.registry.barred_sites(), fed.registry.signing_keys(), fed.rosters.latest()
    is_outdated = latest is not None and latest.version > stage.roster_version
    named = committee.candidates if (committee := fed.rosters.latest_committee()) else ()
    had_time = fed.clock.monotonic() >= fed.started + run.plan.cohort.deadline_seconds  # to reconnect after a restart
    given_up = {site for site, record in fed.run_sites.all(run.id).items() if record.offline}

    def explain(candidate: Candidate) -> str:
        name = candidate.name
        if barred.get(name) is MemberState.REVOKED:
            return "revoked"
        if keys.get(name, candidate.signing_key) != candidate.signing_key:
            return "enrolled again with another key"
        if refusal := find_refusal(fed, run.id, name):  # it may approve again until it is replaced
            return refusal if is_outdated and candidate not in named else ""
        if refusals.get(name) == NotFound.__name__:
            return "no longer has the round's exchange key"
        if is_outdated and refusals.get(name) == SiteVeto.__name__:
            return "refuses the round's outdated roster"
        is_failing = name in suspects if find_record(fed, run.id, candidate) else (had_time or name in given_up)
        return "no longer a candidate" if is_outdated and candidate not in named and is_failing else ""

    lost = {candidate.name: reason for candidate in allowed if (reason := explain(candidate))}
    if len(allowed) - len(lost) >= NUM_MEMBERS:
        return ""
    return f"the committee that can open round {stage.descriptor.round}'s uploads has lost {format_reasons(lost)}"


def abort_round(fed: Federation, run: Run, round: Round, loss: CommitteeLost) -> Round:
    """End a round without a model, so that the next one starts from the same model with the current committee.

    Raises:
        RoundFailed: That could reveal an update, or too many rounds in a row were aborted. The round stays open.
    """
    stage, work = fed.committee.current(run.id, round.number), Work(run.id, round.number, Phase.TRAIN)
    shared = set(stage.uploads or ()) if stage.descriptor.stage is Stage.UPDATE else set()
    is_final = _exhausts_budget(fed, run, round)
    strict = shared - fed.participations.find_allowing_repeats(work)
    if strict and not is_final:
        raise RoundFailed(
            f"{loss}. A second aggregate of this model could reveal an update, which the policy of "
            f"{', '.join(sorted(strict))} forbids. Resume the run if those candidates can return with their keys; "
            "otherwise stop it, and submit a new run from a model that these sites have not trained from"
        )
    if (count := len(fed.rounds.list_aborted_before(run.id, round.number))) >= run.plan.max_failed_rounds:
        raise RoundFailed(
            f"{loss}. max_failed_rounds is {run.plan.max_failed_rounds}, and the {count} rounds before it were "
            f"aborted: submit a new run from 'foedus run fetch {run.id} last FILE'"
        )
    if measures_columns(run.plan.training, round.number):
        raise RoundFailed(f"{loss}. No other round measures the columns: resume when they return, or submit a new run")
    method = select_private_training(run.plan)
    if _lacks_settings(run, round) and not (method.measures(round.number + 1) and round.number + 1 < run.plan.rounds):
        raise RoundFailed(f"{loss}. No round is left to measure the automatic DP-SGD settings: submit a new run")
    reason, parts = str(loss), fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    text = f"Round {round.number} has no model, and the next starts from the same one: {reason}."
    state = RoundState.SPENT
    is_baseline = run.plan.buffer is None and not method.trains(round.number)
    if is_final or is_baseline:  # the verdict needs these two evaluations
        is_due = run.plan.evaluation.due(round.number, run.plan.rounds)
        state = RoundState.COMMITTED if is_due else RoundState.EVALUATED
    if is_final:
        text = f"Round {round.number} keeps the previous model, because the run's ε allows no further round: {reason}."
    record_notice(fed, run.id, Notice("committee_lost", f"{text} Check the members' logs."), round.number)
    memory = fed.config.reputation.memory
    round = fed.rounds.abort_unmasked(
        run.id,
        round.number,
        code=loss.code,
        reason=reason,
        summed=shared,
        blamed=(),
        marked=(),
        memory=memory,
        state=state,
    )
    for part in parts:
        if part.verdict in (Verdict.ASKED, Verdict.ACCEPTED):
            fed.sessions.send(part.site, Release(work, Outcome.CANCELLED, reason))
    release_rounds(fed, run.id, round.number)
    fed.inbox.forget_round(run.id, round.number)
    fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
    return round


def _exhausts_budget(fed: Federation, run: Run, round: Round) -> bool:
    """Return whether a run has a trained model, and a round after this one would exceed its planned ε."""
    if run.plan.example_privacy is None or round.number < run.plan.rounds:
        return False
    last = fed.rounds.last_model(run.id)
    committed = fed.rounds.find(run.id, last[0]) if last else None
    return committed is not None and not _lacks_settings(run, committed)


def _lacks_settings(run: Run, round: Round) -> bool:
    """Return whether a round could only measure, because no earlier one has given the automatic settings."""
    return bool(select_private_training(run.plan).measuring_rounds) and round.base_aggregator_sha256 is None
