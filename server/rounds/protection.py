"""Server-side interface of a secure aggregation mode.

The coordinators open, retry, commit and evaluate rounds in the same way for all modes, and call the mode's object
(``get_protection``) where they differ. A mode must implement ``collect``, ``open_upload`` and ``aggregate``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import ClassVar, TypeAlias

from ...errors import FoedusError
from ...plan import Cohort, Plan
from ...planning.sampling import SampledCohort
from ...protos.messages import Assignment, UploadHeader, Work
from ..federation import Federation
from ..model_update.aggregate import Aggregate, EncryptedAggregate
from ..storage.amendments import RoundChange
from ..storage.records import Round, RoundState, Run
from .admission import Upload
from .closed_round import ClosedRound
from .pooling.outcome import EvaluationOutcome

OnFailure: TypeAlias = Callable[[Collection[str]], None]  # receives the sites that timed out in a failed attempt


@dataclass(frozen=True, slots=True)
class Attempt:
    """An attempt at a round that is about to open.

    Attributes:
        failed: The round as its previous attempt left it, if this is a retry.
        culprits: The sites that caused that attempt to fail.
    """

    number: int
    base_sha256: str
    failed: Round | None = None
    culprits: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class CohortRequest:
    """A mode's conditions on the cohort of an attempt.

    Attributes:
        eligible: The available sites that the mode can use.
        fallbacks: Settings to try if the plan's cohort cannot be filled, in order of preference.
        most: The largest cohort, if there is a limit.
        obstacle: What the mode lacks other than sites, or "".
        needs: The size of a round that sites have announced that they need, by site.
    """

    eligible: list[str]
    fallbacks: list[Cohort] = field(default_factory=list)
    most: int | None = None
    obstacle: str = ""
    needs: dict[str, int] = field(default_factory=dict)


class ServerProtection(ABC):
    """The server's side of a secure aggregation mode. Its state is in the database, so it can stop at any ``await``.

    Attributes:
        sites_detect_invalid: A site that refuses to send an invalid update counts as if the server had rejected it.
    """

    sites_detect_invalid: ClassVar[bool] = False

    def __init__(self, fed: Federation) -> None:
        self.fed = fed

    # Opening a round

    def require_next_round(self, run: Run, previous: Round) -> None:
        """Raise SecureSumFailed if no round may follow ``previous``."""

    def shape_cohort(self, run: Run, attempt: Attempt, available: list[str]) -> CohortRequest:
        """Return the conditions on an attempt's cohort, or raise SecureSumFailed if they can never be met."""
        return CohortRequest(available)

    def fit_quorum(self, plan: Plan, cohort: Cohort, selection: SampledCohort, required: int) -> SampledCohort:
        """Return a synchronous cohort with its target and quorum. ``required`` is the default quorum."""
        return replace(selection, quorum=cohort.quorum or required)

    def list_eligible(self, run: Run, number: int) -> list[str]:
        """Return the run's connected sites whose updates round ``number`` can use, once it is open."""
        return self.fed.available_to(run)

    def filter_eligible(self, run: Run, number: int, sites: Collection[str]) -> list[str]:
        """Return those of these sites whose updates round ``number`` can use, or could if they were connected."""
        return sorted(sites)

    def describe_replacement(self, run: Run) -> str:
        """Return a sentence about the absent sites that must be replaced instead of removed, or ""."""
        return ""

    def filter_evaluators(self, run: Run, sites: set[str]) -> set[str]:
        """Return those of these sites that can read this mode's assignments and models."""
        return sites

    def explain_ineligible(self, run: Run, number: int, sites: Collection[str]) -> dict[str, str]:
        """Return the reason for each of these sites, which ``shape_cohort`` has left out."""
        return dict.fromkeys(sites, f"not eligible for protection {run.plan.protection!r}")

    def describe_shortage(self, run: Run, number: int, connected: Collection[str]) -> Iterator[str]:
        """Yield clauses for the message of a run that waits for sites."""
        return iter(())

    def complete_assignment(self, round: Round, assignment: Assignment) -> Assignment:
        """Return an assignment with the fields that the mode adds."""
        return assignment

    def is_sendable(self, assignment: Assignment) -> bool:
        """Return whether a site that reconnects can be sent this assignment now. If not, ``collect`` sends it."""
        return True

    # Collecting and aggregating

    @abstractmethod
    async def collect(self, run: Run, round: Round, on_failure: OnFailure) -> Round:
        """Send the assignments, wait for the uploads and close the round.

        If the attempt fails, call ``on_failure``. Once a retry is due, return the open round with a reason.

        Raises:
            RoundFailed: No retry is left, or continuing could expose an update.
        """

    @abstractmethod
    def open_upload(self, site: str, header: UploadHeader) -> Upload:
        """Return the object that checks and records an upload for a round of this mode."""

    def can_resend(self, run: Run, round: Round | None) -> bool:
        """Return whether the round can ask again for an upload whose file the server has lost."""
        return False

    @abstractmethod
    async def aggregate(self, round: ClosedRound) -> Aggregate | EncryptedAggregate:
        """Reduce a closed round to the rows of the model step."""

    async def recover(self, run: Run, round: Round, error: FoedusError) -> Round:
        """Abort or reopen a closed round whose model step failed. Raise the error if neither is possible."""
        raise error

    def forget(self, run: Run, number: int) -> None:
        """Erase what the mode keeps for a run's rounds up to ``number``, which are over."""

    # Pooled evaluation, for the mode that ``evaluation.protection`` names

    def is_pooling(self, evaluation: Work) -> bool:
        """Return whether the metrics are being summed, so that no more sites can join the evaluation."""
        return False

    async def pool_metrics(self, run: Run, round: Round) -> EvaluationOutcome | None:
        """Return the means over the sites that have evaluated, or None if each site reports its own metrics."""
        return None

    def forget_evaluation(self, evaluation: Work) -> None:
        """Erase what the mode keeps for an evaluation that is over."""

    # Amending and resuming a run

    def require_can_join(self, run: Run, site: str) -> None:
        """Raise ConfigError if a site cannot be added to the run."""

    def describe_removal(self, sites: Collection[str]) -> Iterator[str]:
        """Yield sentences for an operator who removes these sites from a run."""
        return iter(())

    def has_fixed_uploads(self, round: Round) -> bool:
        """Return whether the set of an open round's uploads can no longer change."""
        return False

    def amend(self, run: Run, round: Round, amended: Plan, involved: set[str]) -> tuple[RoundChange | None, set[str]]:
        """Return the change to an attempt that is under way, and which of the removed sites ``involved`` it drops.

        By default a new attempt starts, which reuses the sites' training. The caller stores the change.
        """
        resized = amended.cohort.quorum != run.plan.cohort.quorum or amended.secure != run.plan.secure
        return RoundChange(round.number, ends_attempt=bool(involved) or resized), involved

    def prepare_resume(self, run: Run, round: Round) -> None:
        """Make a failed run's last round start another attempt, or raise RunStateError if that is unsafe."""
        if round.state is RoundState.COLLECTING and not round.reason:
            self.fed.rounds.fail(run.id, round.number, run.reason)


def get_protection(fed: Federation, name: str) -> ServerProtection:
    """Return a secure aggregation mode."""
    protection: ServerProtection = fed.protections[name]()
    return protection
