"""Rounds in which the sites exchange keys in a session, and the server unmasks a sum."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from ....errors import RESTART_HINT, FoedusError, RunStateError, SecureSumFailed
from ....plan import DEFAULT_MIN_SITES, Cohort, Plan
from ....planning.sampling import SampledCohort
from ....privacy.secagg.abort import AbortCode
from ....protos.messages import Phase, UploadHeader, Work
from ...model_update.aggregate import Aggregate
from ...rounds.admission import Upload
from ...rounds.closed_round import ClosedRound
from ...rounds.pooling.outcome import EvaluationOutcome
from ...rounds.protection import Attempt, CohortRequest, OnFailure, ServerProtection
from ...storage.amendments import RoundChange
from ...storage.records import Round, RoundState, Run
from ..roster import NOT_IN_ROSTER, describe_roster_gaps, list_roster_sites, require_in_roster
from .collection import abort_after_unmasking, collect_masked_updates
from .dropouts import leave_session
from .eligibility import filter_eligible, list_eligible, reduce_cohort
from .evaluation import close_session, pool_metrics
from .recovery import find_exclusions, require_next_round
from .site_limits import map_announced_sizes
from .step import aggregate_session
from .uploads import MaskedUpload


class SessionProtection(ServerProtection):
    """The mode ``masks``."""

    def require_next_round(self, run: Run, previous: Round) -> None:
        require_next_round(self.fed, run, previous)

    def shape_cohort(self, run: Run, attempt: Attempt, available: list[str]) -> CohortRequest:
        exclusions = find_exclusions(self.fed, run, attempt.number)
        eligible = filter_eligible(self.fed, available, exclusions)
        fallbacks = reduce_cohort(self.fed, run, attempt, exclusions)
        return CohortRequest(eligible, fallbacks, needs=map_announced_sizes(self.fed, run, eligible))

    def fit_quorum(self, plan: Plan, cohort: Cohort, selection: SampledCohort, required: int) -> SampledCohort:
        # A strict site refuses a lower quorum. With distributed DP, a second attempt would be the greater cost.
        if plan.secure.noise == "none":
            required = max(required, min(selection.target, DEFAULT_MIN_SITES))
        return super().fit_quorum(plan, cohort, selection, required)

    def list_eligible(self, run: Run, number: int) -> list[str]:
        return list_eligible(self.fed, run, number)

    def filter_eligible(self, run: Run, number: int, sites: Collection[str]) -> list[str]:
        return filter_eligible(self.fed, sites, find_exclusions(self.fed, run, number))

    def explain_ineligible(self, run: Run, number: int, sites: Collection[str]) -> dict[str, str]:
        listed, excluded = {*list_roster_sites(self.fed)}, find_exclusions(self.fed, run, number).all
        reasons = dict.fromkeys(excluded & {*sites}, "excluded after secure aggregation was aborted")
        return reasons | dict.fromkeys({*sites} - listed, NOT_IN_ROSTER)

    def describe_shortage(self, run: Run, number: int, connected: Collection[str]) -> Iterator[str]:
        exclusions = find_exclusions(self.fed, run, number)
        if faulty := ", ".join(sorted(exclusions.faulty)):
            yield f"{faulty} sent invalid shares in secure aggregation"
        if held_out := ", ".join(sorted(exclusions.held_out)):
            yield f"held out because their updates of this model were already summed: {held_out}"
        if max(map_announced_sizes(self.fed, run, connected).values(), default=0) > len(connected):
            yield "sites require more in every sum (secure.colluding_all_but in their policy.toml)"
        yield from describe_roster_gaps(self.fed, connected)

    async def collect(self, run: Run, round: Round, on_failure: OnFailure) -> Round:
        return await collect_masked_updates(self.fed, run, round, on_failure)

    def open_upload(self, site: str, header: UploadHeader) -> Upload:
        return MaskedUpload(self.fed, site, header)

    async def aggregate(self, round: ClosedRound) -> Aggregate:
        return await aggregate_session(self.fed, round)

    async def recover(self, run: Run, round: Round, error: FoedusError) -> Round:
        """Abort a round whose unmasked sum fails verification."""
        if not isinstance(error, SecureSumFailed) or error.reason != AbortCode.BAD_DEALER:
            raise error
        session = self.fed.secagg.current(Work(run.id, round.number, Phase.TRAIN))
        return abort_after_unmasking(self.fed, run, round, session, error)

    def forget(self, run: Run, number: int) -> None:
        self.fed.secagg.forget(run.id, number)

    def is_pooling(self, evaluation: Work) -> bool:
        return self.fed.secagg.find(evaluation.pooling) is not None

    async def pool_metrics(self, run: Run, round: Round) -> EvaluationOutcome:
        return await pool_metrics(self.fed, run, round)

    def forget_evaluation(self, evaluation: Work) -> None:
        close_session(self.fed, evaluation)

    def require_can_join(self, run: Run, site: str) -> None:
        require_in_roster(self.fed, site)

    def amend(self, run: Run, round: Round, amended: Plan, involved: set[str]) -> tuple[RoundChange | None, set[str]]:
        session = self.fed.secagg.find(Work(run.id, round.number, Phase.TRAIN))
        if session is None or session.attempt != round.attempt:
            return super().amend(run, round, amended, involved)
        dropped, ends_attempt = leave_session(run, session, involved)
        if ends_attempt:
            return RoundChange(round.number, ends_attempt=True), dropped
        return RoundChange(round.number, opened_with=round.opened_with or run.plan.cohort), dropped

    def prepare_resume(self, run: Run, round: Round) -> None:
        """A session whose sum is being unmasked continues, because another attempt could reveal an update."""
        try:
            require_next_round(self.fed, run, round)
        except SecureSumFailed as error:
            raise RunStateError(f"run {run.id} cannot be resumed: {error}") from None
        session = self.fed.secagg.find(Work(run.id, round.number, Phase.TRAIN))
        if round.state is RoundState.CLOSED and session is None:
            cause = f"round {round.number} was unmasked, and its sum is no longer stored"
            raise RunStateError(f"run {run.id} cannot be resumed: {cause}", hint=RESTART_HINT)
        if session is None or not session.state.revealing:
            super().prepare_resume(run, round)
