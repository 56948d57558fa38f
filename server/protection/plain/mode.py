"""Rounds without secure aggregation, in which the server reads each update."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from ....aggregators.registry import aggregator_for
from ....algorithms.compression.auto import identify_compressor
from ....algorithms.extras import build_update_layout
from ....errors import InvalidUpdate, LayoutMismatch
from ....models.layout import Layout
from ....models.modelfile import ModelFile
from ....plan import Plan
from ....planning.staleness import discount
from ....protos.messages import Phase, UploadHeader, Work
from ...collection import CollectionState
from ...federation import Federation
from ...model_update.aggregate import Aggregate
from ...model_update.fedasync import write_fedasync_update
from ...model_update.plain import SiteUpdate, aggregate_by_rule, aggregate_clipped
from ...model_update.selection import draw_seed
from ...monitoring.notice_sources.precision import check_plain_weights
from ...rounds.admission import Upload, process_bytes
from ...rounds.closed_round import ClosedRound
from ...rounds.closing import close_round, explain_pending
from ...rounds.compression.updates import open_update, scan_upload
from ...rounds.protection import OnFailure, ServerProtection
from ...rounds.responses import send_assignments
from ...rounds.retries import fail_attempt, lacks_required, retry_attempt
from ...rounds.shortfall import diagnose, list_training_parts
from ...rounds.summaries import describe_shortfall
from ...storage.amendments import RoundChange
from ...storage.records import Round, Run, Verdict


class PlainCollection(ServerProtection):
    """The collection of a mode in which each site uploads one file, without regard to the others."""

    async def collect(self, run: Run, round: Round, on_failure: OnFailure) -> Round:
        fed, reference = self.fed, run.plan.aggregator.reference
        work = Work(run.id, round.number, Phase.TRAIN)
        parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        collection = send_assignments(
            fed, run, round, work, parts, target=round.target, quorum=round.quorum, indispensable=reference
        )
        decision = await fed.collector.collect(work, collection)
        if decision.state is not CollectionState.MISSED and not lacks_required(fed, run, round, decision.silent):
            return close_round(fed, run, round, explain_pending(fed, run, collection, decision))
        reason = describe_shortfall(fed, round, collection, decision)
        fail_attempt(fed, round, reason)
        asked, spare = list_training_parts(fed, round), len(parts) - round.quorum
        shortfall = diagnose(fed, asked, decision.silent, spare=spare, indispensable=reference)
        on_failure(decision.silent)
        return await retry_attempt(fed, run, round, reason, shortfall)

    def can_resend(self, run: Run, round: Round | None) -> bool:
        return True

    def amend(self, run: Run, round: Round, amended: Plan, involved: set[str]) -> tuple[RoundChange | None, set[str]]:
        """Fit the attempt to the sites that remain."""
        if not round.quorum:  # a Poisson sample must not be drawn twice
            return None, involved
        parts = self.fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        num_left = sum(part.site not in involved and part.verdict is not Verdict.ABSENT for part in parts)
        target = min(round.target, num_left)
        quorum = amended.cohort.quorum or max(min(round.quorum, target), amended.cohort.fewest_updates)
        if quorum > num_left:
            return RoundChange(round.number, ends_attempt=True), involved
        return RoundChange(round.number, (max(target, quorum), quorum)), involved


class PlainProtection(PlainCollection):
    """The mode ``none``."""

    def open_upload(self, site: str, header: UploadHeader) -> Upload:
        return PlainUpload(self.fed, site, header)

    async def aggregate(self, round: ClosedRound) -> Aggregate:
        return await aggregate_plain(self.fed, round)


async def aggregate_plain(fed: Federation, round: ClosedRound) -> Aggregate:
    """Apply the plan's rule to the updates or, under central DP, clip and average them."""
    run, context = round.run, round.context
    if (dp := context.central_dp) is not None:
        return await asyncio.to_thread(lambda: aggregate_clipped(dp, context, _open_updates(fed, round)))
    # Each invalid update lowers f, the rule's bound on Byzantine sites, unless its site later sent a valid one.
    invalid = {*fed.participations.list_invalid(run.id, context.number)} - {part.site for _, part in round.parts}
    bases = fed.rounds.bases(run.id, {number for number, _ in round.parts})

    def apply_rule() -> Aggregate:
        updates = _open_updates(fed, round)
        mixes = run.plan.buffer is not None and run.plan.buffer.algorithm == "fedasync"
        if mixes and not context.model.layout.needs_scale:
            updates = {site: _rebase(fed, round, site, update, bases) for site, update in updates.items()}
        return aggregate_by_rule(
            aggregator_for(run.plan.aggregator),
            context,
            updates,
            seed=draw_seed(run.id, context.number, [part.sha256 or "" for _, part in round.parts]),
            num_invalid=len(invalid),
            reference_site=run.plan.aggregator.reference,
        )

    aggregate = await round.temporary.write_in_thread(apply_rule)
    capped = check_plain_weights(run.plan, (part for _, part in round.parts))
    return replace(aggregate, notices=(*aggregate.notices, *capped))


def _open_updates(fed: Federation, round: ClosedRound) -> dict[str, SiteUpdate]:
    run, context = round.run, round.context
    layout = build_update_layout(run.plan.algorithm, context.model.layout, context.number)
    updates = {}
    for number, part in round.parts:
        file = open_update(run.plan, number, layout, fed.inbox.update(run.id, number, part.site))
        staleness = discount(run.plan.buffer, context.number - number)
        updates[part.site] = SiteUpdate(file, part.num_examples, number, staleness)
    return updates


def _rebase(fed: Federation, round: ClosedRound, site: str, update: SiteUpdate, bases: Mapping[int, str]) -> SiteUpdate:
    """Express a FedAsync update relative to the newest model. ``bases`` has each round's model digest."""
    base, out = ModelFile.open(fed.blobs.path(bases[update.round])), round.temporary.add(f"from-{site}")
    return replace(update, file=write_fedasync_update(update.file, base, round.context.model, update.discount, out))


class PlainUpload(Upload):
    """An update, which may be compressed."""

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        if self.header.masked:
            raise InvalidUpdate(f"the update is masked, but the run's protection is {run.plan.protection}")
        num_bytes = self.header.num_bytes
        if (compressor := identify_compressor(run.plan, round.number, layout, num_bytes)) is None:
            self.require_size(layout.update_bytes)
        elif not 0 < num_bytes <= (limit := compressor.max_bytes(layout)):
            raise LayoutMismatch(f"the compressed update has {num_bytes} bytes, expected at most {limit}")

    async def scan(self, layout: Layout, path: Path) -> None:
        plan = self.fed.runs.find(self.header.run).plan
        num_bytes = max(self.header.num_bytes, layout.update_bytes)  # a compressed update is decoded
        await process_bytes(num_bytes, scan_upload, plan, self.header.round, layout, path)
