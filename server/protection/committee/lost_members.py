"""Recovery of a round whose uploads are fixed, but encrypted to a committee that can no longer be formed.

Members compute a stage on one set of uploads only, so the round cannot be collected again. It is aborted, and the next
round starts from the same model. That is safe if no update was shared yet, or if every contributor accepts a second
aggregate of the model: the lost member and the server may already have the first.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ....errors import NotFound, RoundFailed, SiteVeto
from ....privacy.committee.protocol.descriptor import Stage
from ....privacy.committee.roster import NUM_MEMBERS, Candidate
from ....protos.messages import Outcome, Phase, Release, Work
from ...federation import Federation
from ...notices import record_notice
from ...rounds.shortfall import format_reasons
from ...storage.committee import CommitteeStage
from ...storage.members import MemberState
from ...storage.records import Notice, Round, Run, Verdict
from .candidates import find_record, list_allowed
from .jobs import release_rounds


class CommitteeLost(RoundFailed):
    """Fewer than four of the candidates that can open a stage's uploads will serve again."""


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

    def explain(candidate: Candidate) -> str:
        name = candidate.name
        if barred.get(name) is MemberState.REVOKED:
            return "revoked"
        if keys.get(name, candidate.signing_key) != candidate.signing_key:
            return "enrolled again with another key"
        if refusals.get(name) == NotFound.__name__:
            return "no longer has the round's exchange key"
        if is_outdated and refusals.get(name) == SiteVeto.__name__:
            return "refuses the round's outdated roster"
        is_failing = name in suspects if find_record(fed, candidate) else had_time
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
    if strict := shared - fed.participations.find_allowing_repeats(work):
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
    reason, parts = str(loss), fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    text = f"Round {round.number} has no model, and the next starts from the same one: {reason}."
    record_notice(fed, run.id, Notice("committee_lost", f"{text} Check the members' connections."), round.number)
    memory = fed.config.reputation.memory
    round = fed.rounds.abort_unmasked(
        run.id, round.number, code=loss.code, reason=reason, summed=shared, blamed=(), marked=(), memory=memory
    )
    for part in parts:
        if part.verdict in (Verdict.ASKED, Verdict.ACCEPTED):
            fed.sessions.send(part.site, Release(work, Outcome.CANCELLED, reason))
    release_rounds(fed, run.id, round.number)
    fed.inbox.forget_round(run.id, round.number)
    fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
    return round
