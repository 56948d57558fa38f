"""Rounds without secure aggregation, in which the server reads each update."""

from __future__ import annotations

from ....plan import Plan
from ....protos.messages import Phase, UploadHeader, Work
from ...collection import CollectionState
from ...model_update.aggregate import Aggregate
from ...rounds.admission import Upload
from ...rounds.closed_round import ClosedRound
from ...rounds.closing import close_round, explain_pending
from ...rounds.responses import collect_responses
from ...rounds.retries import fail_attempt, lacks_required, retry_attempt
from ...rounds.shortfall import diagnose, list_training_parts
from ...rounds.summaries import describe_shortfall
from ...storage.amendments import RoundChange
from ...storage.records import Round, Run, Verdict
from ..interface import OnFailure, ServerProtection
from .step import aggregate_plain
from .uploads import PlainUpload


class PlainCollection(ServerProtection):
    """The collection of a mode in which each site uploads one file, without regard to the others."""

    async def collect(self, run: Run, round: Round, on_failure: OnFailure) -> Round:
        fed, reference = self.fed, run.plan.aggregator.reference
        work = Work(run.id, round.number, Phase.TRAIN)
        parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        collection, decision = await collect_responses(
            fed, run, round, work, parts, target=round.target, quorum=round.quorum, indispensable=reference
        )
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
