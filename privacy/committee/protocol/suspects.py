"""Identification of the members who may have caused a job to fail, and the choice of the next committee."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

from ....errors import ProtocolError, RoundFailed
from ..mpc.blame import Evidence, narrow
from ..roster import NUM_MEMBERS
from .job import CommitteeJob
from .report import MemberReport, Outcome

_POSITIONS = frozenset(range(NUM_MEMBERS))


@dataclass(frozen=True, slots=True)
class Failure:
    """The members of a failed job and the suspects among them, as candidate indices."""

    members: tuple[int, ...]
    suspects: frozenset[int]


class JobFailed(RoundFailed):
    """A committee job ended without a verified result. It can be repeated with the same uploads.

    Attributes:
        failure: The input that ``choose_committee`` needs about this job.
    """

    def __init__(self, message: str, *, failure: Failure | None = None, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.failure = failure or Failure((), frozenset())

    @property
    def suspects(self) -> frozenset[int]:
        """Candidate indices of the members who may be at fault."""
        return self.failure.suspects


def blame(job: CommitteeJob, positions: Iterable[int], cause: str) -> JobFailed:
    """Build the error for a job whose failure one of the members at these positions caused."""
    ordered = sorted(positions)
    names = ", ".join(job.records[position].site for position in ordered)
    # The computation knows the members only by their positions.
    cause = re.sub(r"\bmember ([0-3])\b", lambda match: job.records[int(match[1])].site, cause)
    failure = Failure(job.members, frozenset(job.members[position] for position in ordered))
    return JobFailed(f"the committee failed ({cause}); suspected: {names}", failure=failure)


def select_valid_reports(job: CommitteeJob, reports: Mapping[int, MemberReport]) -> dict[int, MemberReport]:
    """Return the reports, by position, that refer to this job and to their sender's position."""
    return {
        position: report
        for position, report in sorted(reports.items())
        if position in _POSITIONS and (report.job_digest, report.position) == (job.digest, position)
    }


def find_suspects(job: CommitteeJob, reports: Mapping[int, MemberReport]) -> frozenset[int]:
    """Return the candidate indices of the members who may have caused a failure.

    Members who sent no report or refused the job are the suspects, if there are any. Otherwise a member is a suspect
    if a fault of that member alone would explain the reports of the other three.
    """
    valid = select_valid_reports(job, reports)
    positions = {p for p in _POSITIONS if p not in valid or valid[p].outcome is Outcome.REFUSED}
    if not positions and any(report.outcome is Outcome.CONFLICT for report in valid.values()):
        positions = _narrow_conflicts(valid)
    elif not positions:
        positions = {p for p in _POSITIONS if _explains_timeouts(p, valid)}
    return frozenset(job.members[position] for position in positions or _POSITIONS)


def _narrow_conflicts(reports: Mapping[int, MemberReport]) -> set[int]:
    """Intersect the parties to each conflict. An honest member's conflict involves at most two others."""
    suspects, evidence = set(_POSITIONS), {}
    for position, report in reports.items():
        try:
            evidence[position] = Evidence.from_bytes(report.evidence) if report.evidence else Evidence()
        except ProtocolError:
            return {position}
        if report.outcome is Outcome.CONFLICT:
            suspects &= {position, *report.accused} if len(report.accused) <= 2 else {position}
    return suspects.intersection(*narrow(evidence))


def _explains_timeouts(culprit: int, reports: Mapping[int, MemberReport]) -> bool:
    waiting = [p for p, report in reports.items() if p != culprit and report.outcome is Outcome.TIMEOUT]
    if not waiting:
        return reports[culprit].outcome not in (Outcome.DONE, Outcome.ABORTED)
    return all(_is_blocked_by(culprit, position, reports) for position in waiting)


def _is_blocked_by(culprit: int, position: int, reports: Mapping[int, MemberReport]) -> bool:
    """Follow the chain of waits. An honest member fails to send a message only if it is itself stuck no later."""
    step = reports[position].step
    for _ in range(NUM_MEMBERS - 1):
        report = reports[position]
        if report.outcome not in (Outcome.TIMEOUT, Outcome.ABORTED) or len(report.accused) != 1 or report.step > step:
            return False
        position, step = report.accused[0], report.step
        if position == culprit:
            return True
    return False


def choose_committee(
    num_candidates: int,
    connected: Collection[int],
    allowed: Iterable[Collection[int]],
    failures: Sequence[Failure] = (),
) -> tuple[int, ...] | None:
    """Choose four members, or return None if every possible committee has failed.

    Candidates suspected in every failure are avoided first, then those suspected most often; ties go to roster order.
    No committee is repeated, so an honest one is reached whatever the reports claimed.

    Args:
        connected: Indices of the candidates that can serve now.
        allowed: ``ContributionHeader.allowed`` of each upload.
        failures: Earlier jobs on the same uploads.
    """
    usable = set(range(num_candidates)).intersection(connected, *allowed)
    failed = {failure.members for failure in failures}
    always_suspected = usable.intersection(*(failure.suspects for failure in failures)) if failures else set()

    def rank(members: tuple[int, ...]) -> tuple[int, int]:
        suspicions = sum(len(failure.suspects.intersection(members)) for failure in failures)
        return len(always_suspected.intersection(members)), suspicions

    untried = (members for members in combinations(sorted(usable), NUM_MEMBERS) if members not in failed)
    return min(untried, key=rank, default=None)


def choose_uploads(
    num_candidates: int, connected: Collection[int], allowed: Sequence[Collection[int]]
) -> tuple[int, ...]:
    """Return the indices of the largest set of uploads that allow one committee of connected candidates.

    Args:
        allowed: ``ContributionHeader.allowed`` of each upload.
    """
    committees = combinations(sorted(set(range(num_candidates)).intersection(connected)), NUM_MEMBERS)
    accepted = (
        tuple(index for index, candidates in enumerate(allowed) if set(members) <= set(candidates))
        for members in committees
    )
    return max(accepted, key=len, default=())
