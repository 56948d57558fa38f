"""The collection of a committee round's uploads, in two stages.

    collect exponents -> compute ranges -> collect updates -> CLOSED -> compute the aggregate -> COMMITTED

A round with public ranges starts with the updates.

Each stage collects one contribution per site and then fixes its set of uploads. From then on only the committee can
fail, and substitutes reuse the same uploads.

A retry keeps the revealed ranges. It also keeps the accepted uploads, unless the roster, the candidates or the quorum
have changed or the run is asynchronous. A site that missed the first stage may join the second in a retry.
"""

from __future__ import annotations

from collections.abc import Mapping

from ....algorithms.extras import build_update_layout
from ....errors import InvalidUpdate, TooFewUpdates
from ....privacy.committee.limits import count_replaceable, count_tolerated
from ....privacy.committee.protocol.descriptor import RoundDescriptor, Stage
from ....privacy.committee.protocol.header import ContributionHeader
from ....privacy.committee.protocol.output import combine_ranges
from ....protos.messages import Phase, Work
from ...collection import CollectionDecision, CollectionState
from ...federation import Federation
from ...monitoring.notice_sources.ranges import check_ranges
from ...notices import record_notice
from ...rounds.closing import close_round, explain_pending
from ...rounds.protection import OnFailure
from ...rounds.responses import send_assignments
from ...rounds.retries import fail_attempt, lacks_required, retry_attempt, wait_for_sites
from ...rounds.shortfall import Shortfall, diagnose, format_reasons, list_training_parts
from ...rounds.summaries import describe_shortfall
from ...storage.committee import CommitteeStage
from ...storage.records import Notice, Round, Run, Verdict
from ...studies.status import send_status
from ..repeated_starts import (
    find_strict_newcomers,
    require_no_repeat_refused,
    require_no_strict_site_exposed,
    warn_of_changed_cohort,
)
from .candidates import describe_missing_committee
from .lost_members import CommitteeLost, abort_round
from .stages import (
    build_update_descriptor,
    find_unmet_limits,
    leave_public_ranges,
    open_stage,
    renew_exchange_keys,
    restart_ranges,
    select_uploads,
)
from .step import DROPPED
from .substitution import compute_stage, describe_unavailable

NOT_ALLOWED = (
    "committee.candidates in its policy.toml does not allow the committee of the other sites, or allows no substitute "
    "for the site itself: list more candidates"
)
NEW_IN_REPEAT = (
    "another run has aggregated updates of this model without it, so the difference could reveal its update, which its "
    "policy.toml does not allow"
)


async def collect_contributions(fed: Federation, run: Run, round: Round, on_failure: OnFailure) -> Round:
    """Agree on the quantisation ranges, collect the updates and close the round.

    If the attempt fails, call ``on_failure`` with the sites that timed out. Once a retry is due, return the open round
    with a reason.

    Raises:
        QuorumNotMet: This attempt or the committee failed, and no retry is left.
        RoundFailed: Continuing could expose an update; see ``repeated_starts``.
    """
    stage = fed.committee.find(run.id, round.number)
    if stage is None or (stage.is_retired and stage.uploads is None):
        await wait_for_sites(fed, run, round.number, lambda: describe_missing_committee(fed, run.id))
    stage = open_stage(fed, run, round)
    if stage is None:
        return await _retry(fed, run, round, f"round {round.number}: {describe_missing_committee(fed, run.id)}")
    send_status(fed, run.id)  # before any site shares its update
    while True:
        while stage.uploads is None:
            collected = await _collect_stage(fed, run, round, stage, on_failure)
            if isinstance(collected, Round):
                return collected
            stage = collected
        if stage.descriptor.stage is Stage.UPDATE:
            parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
            return close_round(fed, run, round, {p.site: p.reason for p in parts if p.verdict is Verdict.ABSENT})
        try:
            stage = await _compute_ranges(fed, run, round, stage)
            stage = open_stage(fed, run, round) or stage
        except TooFewUpdates as error:
            return await discard_uploads(fed, run, round, stage, error)
        except CommitteeLost as loss:
            return abort_round(fed, run, round, loss)


async def _collect_stage(
    fed: Federation, run: Run, round: Round, stage: CommitteeStage, on_failure: OnFailure
) -> CommitteeStage | Round:
    """Return the stage with its uploads fixed or, after a failed attempt, the round once its retry is due.

    A stage without uploads must be collected again.
    """
    work, descriptor = Work(run.id, round.number, Phase.TRAIN), stage.descriptor
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    collection = send_assignments(fed, run, round, work, parts, target=round.target, quorum=round.quorum)
    replaceable = count_replaceable(run.plan, round.target, round.quorum)
    collection.quorum = round.quorum - min(replaceable, count_tolerated(run.plan.aggregator, round.quorum))
    for limit in collection.limits:
        limit.count = collection.quorum
    decision = await fed.collector.collect(work, collection)
    codes = {part.code for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)}
    if descriptor.has_public_ranges and InvalidUpdate.__name__ in codes:
        # Wait for the remaining sites, since a late refusal of this stage would count against the next one.
        collection.quorum = 0
        collection.ends = min(collection.ends, fed.clock.monotonic() + collection.deadline_seconds)
        await fed.collector.collect(work, collection)
        return leave_public_ranges(fed, stage)
    absent = explain_pending(fed, run, collection, decision)
    is_complete = not lacks_required(fed, run, round, decision.silent)
    if (
        is_complete and decision.state is CollectionState.MET
    ):  # after a restart, the candidates may still be reconnecting
        await wait_for_sites(fed, run, round.number, lambda: _describe_awaited(fed, stage))
        if (renewed := renew_exchange_keys(fed, stage)) is not None:
            return renewed
    # No await until the uploads are fixed.
    require_no_repeat_refused(fed, round)
    contributions = fed.committee.list_contributions(run.id, round.number)
    uploads, excluded = _choose_uploads(fed, round, descriptor, contributions, round.quorum, collection.quorum)
    unmet = find_unmet_limits(fed, stage, uploads, stage.list_in_range(uploads))
    if len(uploads) - len(unmet) < collection.quorum:
        is_cure = len(uploads) - len(find_unmet_limits(fed, stage, uploads, uploads)) >= collection.quorum
        if is_cure and (restarted := restart_ranges(fed, stage)):  # so that the sites that joined late count
            return restarted
    uploads, excluded = {site: header for site, header in uploads.items() if site not in unmet}, excluded | unmet
    if is_complete and len(uploads) >= collection.quorum:
        if descriptor.stage is Stage.UPDATE:
            require_no_strict_site_exposed(fed, round, frozenset(uploads))
            warn_of_changed_cohort(fed, round, uploads)
        if excluded:
            text = f"Left out of the round: {format_reasons(excluded)}."
            record_notice(fed, run.id, Notice("committee_not_allowed", text), round.number)
        absent = {site: reason for site, reason in absent.items() if site not in uploads}
        return fed.committee.fix_uploads(work, uploads, absent | excluded)
    reason = describe_shortfall(fed, round, collection, decision)
    if decision.state is CollectionState.MET and excluded:
        reason += f"; {describe_unavailable(fed, descriptor) or format_reasons(excluded)}"
    shortfall = _diagnose(fed, round, decision, replaceable)
    on_failure(decision.silent)
    return await _retry(fed, run, round, reason, shortfall if shortfall.sites else None)


def _describe_awaited(fed: Federation, stage: CommitteeStage) -> str:
    """Name the missing candidates, unless a retry can use a newer committee."""
    text = describe_unavailable(fed, stage.descriptor)
    latest = fed.rosters.latest_committee()
    if text and latest is not None and latest.roster_version > stage.roster_version:
        return describe_missing_committee(fed, stage.descriptor.run)
    return text


def _choose_uploads(
    fed: Federation,
    round: Round,
    descriptor: RoundDescriptor,
    contributions: Mapping[str, ContributionHeader],
    wanted: int,
    fewest: int,
) -> tuple[dict[str, ContributionHeader], dict[str, str]]:
    """Return the uploads to compute on, and the reason for each site that is left out.

    Args:
        wanted: Number of uploads with which no update is replaced by a default.
        fewest: Number of uploads without which the attempt fails.
    """
    newcomers = find_strict_newcomers(fed, round, contributions)
    if len(contributions) - len(newcomers) < fewest:  # the guard then ends the run, and says why
        newcomers = set()
    offered = {site: header for site, header in contributions.items() if site not in newcomers}
    uploads = select_uploads(fed, descriptor, offered, wanted)
    return uploads, dict.fromkeys(offered.keys() - uploads.keys(), NOT_ALLOWED) | dict.fromkeys(
        newcomers, NEW_IN_REPEAT
    )


def _diagnose(fed: Federation, round: Round, decision: CollectionDecision, replaceable: int) -> Shortfall:
    """Classify the missing sites. One that only missed the range stage is no cause, and is asked again."""
    parts = list_training_parts(fed, round)
    spare = fed.participations.num_asked(Work(round.run, round.number, Phase.TRAIN)) - round.quorum + replaceable
    return diagnose(fed, [part for part in parts if part.verdict is not Verdict.ABSENT], decision.silent, spare=spare)


async def _compute_ranges(fed: Federation, run: Run, round: Round, stage: CommitteeStage) -> CommitteeStage:
    ranges, sites = await compute_stage(fed, run, round, stage, combine_ranges), list(stage.uploads or ())
    layout = build_update_layout(run.plan.algorithm, fed.layout(round.base_sha256), round.number)
    for notice in check_ranges(run.plan, layout, ranges.saturated, ranges.coarse):
        record_notice(fed, run.id, notice, round.number)
    dropped = {sites[index]: DROPPED for index in ranges.dropped}
    stage = fed.committee.advance(build_update_descriptor(fed, stage, ranges.exponents), {*sites} - {*dropped}, dropped)
    for site, reason in dropped.items():
        fed.metrics.count_update(Verdict.REJECTED, InvalidUpdate.__name__)
        fed.feed.publish("update_rejected", run=run.id, round=round.number, site=site, detail=reason)
    return stage


async def discard_uploads(
    fed: Federation, run: Run, round: Round, stage: CommitteeStage, error: TooFewUpdates
) -> Round:
    """Fail an attempt whose fixed uploads are too few, and return the round once its retry is due."""
    reason = f"round {round.number}: {error}"
    fed.committee.discard_uploads(stage.descriptor, reason)
    return await _retry(fed, run, fed.rounds.find(run.id, round.number) or round, reason)


async def _retry(fed: Federation, run: Run, round: Round, reason: str, shortfall: Shortfall | None = None) -> Round:
    fail_attempt(fed, round, reason)
    return await retry_attempt(fed, run, round, reason, shortfall or Shortfall({}, {}, recoverable=True))
