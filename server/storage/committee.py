"""Storage of a committee round's progress: its current stage, the fixed set of uploads and the failed jobs.

In both stages, an accepted contribution is recorded in the site's ``train`` participation. A new descriptor resets
these participations to "asked".
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import Final

from sqlalchemy import select

from ...core.clock import Clock
from ...errors import InvalidUpdate, NotFound
from ...privacy.committee.protocol.descriptor import RULE_VERSION, RoundDescriptor, Stage
from ...privacy.committee.protocol.header import ContributionHeader
from ...protos.messages import Phase, Work
from .audit_log import append_event, in_history_of_run
from .database import Connection, Store, Upsert, given
from .database.schema import COMMITTEE_FAILURES, COMMITTEE_STAGES, EVENTS, PARTICIPATIONS, ROUNDS
from .participations import locate, mark_absent, mark_rejected

_STAGE_FORMAT: Final = 2  # in the column "version". The members did not check the limits of a stage that has 1.


@dataclass(frozen=True, slots=True)
class FailedJob:
    """A committee job that gave no result, with the names of its members and of the suspects among them."""

    members: tuple[str, ...]
    suspects: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class CommitteeStage:
    """The current stage of an open round.

    Attributes:
        attempt: The attempt at the round for which the descriptor was chosen.
        uploads: The header of each upload that the committee computes on, by site, or None while they are collected.
        ranged: The sites whose updates determined the quantisation ranges, once these are known.
        range_attempt: How often the first stage has been repeated.
        is_retired: Whether it was stored under a protocol or a version of its rule that the members refuse.
    """

    descriptor: RoundDescriptor
    roster_version: int
    attempt: int
    uploads: Mapping[str, ContributionHeader] | None
    ranged: frozenset[str]
    range_attempt: int
    is_retired: bool

    def list_in_range(self, sites: Collection[str]) -> Collection[str]:
        """Return those of the contributing sites whose updates the ranges allow for."""
        if self.descriptor.stage is Stage.RANGES or self.descriptor.has_public_ranges:
            return sites
        return self.ranged.intersection(sites)


@dataclass(frozen=True, slots=True)
class CommitteeRecords:
    """Database access for committee rounds."""

    store: Store
    clock: Clock

    def find(self, run: str, number: int) -> CommitteeStage | None:
        """Return the current stage of a round, or None if it has none or is over."""
        columns = ("descriptor", "roster_version", "attempt", "uploads", "ranged", "version", "range_attempt")
        rows = self.store.select(COMMITTEE_STAGES, *columns, run=run, round=number)
        return _parse_stage(*tuple(rows[0])) if rows else None

    def current(self, run: str, number: int) -> CommitteeStage:
        """Return the current stage of a round, or raise NotFound."""
        stage = self.find(run, number)
        if stage is None:
            raise NotFound(f"round {number} of run {run} has no committee stage")
        return stage

    def list_descriptors(self) -> list[RoundDescriptor]:
        """Return the descriptors of the current stages of all runs."""
        rows = self.store.select(COMMITTEE_STAGES, "run", "round")
        return [self.current(row["run"], row["round"]).descriptor for row in rows]

    def has_rounds(self) -> bool:
        """Return whether any run has opened a committee round."""
        return bool(self.store.query(lambda: select(1).where(ROUNDS.c.protection == "committee").limit(1)))

    def open(
        self, descriptor: RoundDescriptor, roster_version: int, attempt: int, range_attempt: int
    ) -> CommitteeStage:
        """Record an attempt's descriptor. Contributions to another one or a retired stage are requested again."""
        run, number = descriptor.run, descriptor.round
        before = self.find(run, number)
        with self.store.transaction(f"opening a committee stage in round {number} of run {run}") as db:
            db.execute(
                _open_stage,
                run=run,
                round=number,
                descriptor=descriptor.to_bytes(),
                roster_version=roster_version,
                attempt=attempt,
                range_attempt=range_attempt,
            )
            key, asked = locate(Work(run, number, Phase.TRAIN)), {"verdict": "asked", "code": "", "reason": ""}
            if before is not None and before.is_retired:  # sites that refused it may accept this one
                db.update(PARTICIPATIONS, key | {"verdict": "refused"}, **asked)
            if before is not None and before.descriptor.has_public_ranges:  # other ranges may fit those updates
                db.update(PARTICIPATIONS, key | {"code": InvalidUpdate.__name__}, **asked)
            if before is None or before.is_retired or before.descriptor.digest != descriptor.digest:
                self._request_contributions(db, descriptor)
        return self.current(run, number)

    def list_contributions(self, run: str, number: int) -> dict[str, ContributionHeader]:
        """Return the headers of the current stage's accepted contributions, sorted by site name."""
        key = locate(Work(run, number, Phase.TRAIN))
        rows = self.store.select(PARTICIPATIONS, "site", "contribution", **key, verdict="accepted")
        return {site: ContributionHeader.from_bytes(header) for site, header in rows if header is not None}

    def fix_uploads(
        self,
        work: Work,
        uploads: Mapping[str, ContributionHeader],
        absent: Mapping[str, str],
    ) -> CommitteeStage:
        """Fix the uploads of the current stage. Members refuse any other set once they have computed on this one.

        Args:
            absent: The reason for each site that is left out, even if its contribution was accepted.
        """
        encoded = json.dumps({site: header.to_bytes().hex() for site, header in uploads.items()}, sort_keys=True)
        with self.store.transaction(f"fixing the committee's uploads in round {work.round} of run {work.run}") as db:
            db.update(COMMITTEE_STAGES, {"run": work.run, "round": work.round}, uploads=encoded)
            for site in absent:
                _ask_again(db, work, site)
            mark_absent(db, work, absent)
            fields = {"run": work.run, "round": work.round, "sites": sorted(uploads)}
            append_event(db, self.clock.now(), "round_uploads_fixed", fields)
        return self.current(work.run, work.round)

    def advance(
        self, descriptor: RoundDescriptor, ranged: Collection[str], dropped: Mapping[str, str]
    ) -> CommitteeStage:
        """Record the revealed ranges, which are in ``descriptor``, and request the updates.

        Args:
            ranged: The sites that determined the ranges.
            dropped: The reason for each site whose contribution the members found invalid.
        """
        work = Work(descriptor.run, descriptor.round, Phase.TRAIN)
        with self.store.transaction(f"recording the ranges of round {work.round} of run {work.run}") as db:
            db.update(
                COMMITTEE_STAGES,
                {"run": work.run, "round": work.round},
                descriptor=descriptor.to_bytes(),
                uploads=None,
                ranged=json.dumps(sorted(ranged)),
            )
            self._request_contributions(db, descriptor)
            mark_rejected(db, work, InvalidUpdate.__name__, dropped)
        return self.current(work.run, work.round)

    def discard_uploads(self, descriptor: RoundDescriptor, reason: str) -> None:
        """Fail the attempt and reopen its stage, after the members declined to compute on the fixed uploads."""
        run, number = descriptor.run, descriptor.round
        with self.store.transaction(f"reopening round {number} of run {run}") as db:
            db.update(COMMITTEE_STAGES, {"run": run, "round": number}, uploads=None)
            db.update(ROUNDS, {"run": run, "number": number}, state="collecting", reason=reason)
            self._request_contributions(db, descriptor)

    def forget(self, run: str, number: int) -> None:
        """Delete the stages and contribution headers of a run's rounds up to ``number``."""
        ended = [round for (round,) in self.store.select(COMMITTEE_STAGES, "round", run=run) if round <= number]
        if not ended:
            return
        with self.store.transaction(f"erasing the committee stage of round {number} of run {run}") as db:
            for round in ended:
                db.update(PARTICIPATIONS, {"run": run, "round": round}, contribution=None)
                db.delete(COMMITTEE_STAGES, run=run, round=round)

    def list_failures(self, run: str) -> list[FailedJob]:
        """Return the failed jobs that guide the choice of a run's committee, oldest first."""
        rows = self.store.select(COMMITTEE_FAILURES, run=run)
        found = json.loads(rows[0]["failures"]) if rows else []
        return [FailedJob(tuple(each["members"]), tuple(each["suspects"]), each["reason"]) for each in found]

    def save_failures(self, run: str, failures: Sequence[FailedJob]) -> None:
        """Replace a run's failed jobs."""
        with self.store.transaction(f"recording the committee failures of run {run}") as db:
            text = json.dumps([asdict(failure) for failure in failures])
            db.upsert(COMMITTEE_FAILURES, run=run, failures=text)

    def audit_job(self, descriptor: RoundDescriptor, members: Sequence[str], suspects: Sequence[str] | None) -> None:
        """Add a job to the audit log. ``suspects`` is None if it succeeded."""
        with self.store.transaction(f"recording a committee job of run {descriptor.run}") as db:
            name = "committee_job_finished" if suspects is None else "committee_job_failed"
            fields = {**_describe_stage(descriptor), "members": members, "suspects": suspects or ()}
            append_event(db, self.clock.now(), name, fields)

    def list_suspects(self, run: str) -> list[set[str]]:
        """Return the suspects of each of a run's failed jobs, from the audit log."""
        rows = self.store.query(
            lambda: select(EVENTS.c.fields).where(EVENTS.c.name == "committee_job_failed", in_history_of_run()), run=run
        )
        return [set(json.loads(row["fields"])["suspects"]) for row in rows]

    def _request_contributions(self, db: Connection, descriptor: RoundDescriptor) -> None:
        _ask_again(db, Work(descriptor.run, descriptor.round, Phase.TRAIN))
        fields = {**_describe_stage(descriptor), "candidates": [record.site for record in descriptor.candidates]}
        append_event(db, self.clock.now(), "committee_stage_opened", fields)


def _describe_stage(descriptor: RoundDescriptor) -> dict[str, object]:
    return {"run": descriptor.run, "round": descriptor.round, "stage": descriptor.stage.name.lower()}


def _open_stage() -> Upsert:
    chosen = {**given("descriptor", "roster_version", "attempt", "range_attempt"), "version": _STAGE_FORMAT}
    return Upsert(COMMITTEE_STAGES, {**given("run", "round"), "num_rejected": 0, "ranged": "[]", **chosen}, chosen)


def _ask_again(db: Connection, work: Work, site: str | None = None) -> None:
    accepted = locate(work, site) | {"verdict": "accepted"}
    db.update(PARTICIPATIONS, accepted, verdict="asked", sha256=None, contribution=None)


@lru_cache(maxsize=16)
def _parse_stage(
    descriptor: bytes,
    roster_version: int,
    attempt: int,
    uploads: str | None,
    ranged: str,
    version: int,
    range_attempt: int,
) -> CommitteeStage:
    # Cached because every upload is checked against the same row.
    headers = None
    if uploads is not None:
        headers = {site: ContributionHeader.from_bytes(bytes.fromhex(raw)) for site, raw in json.loads(uploads).items()}
    sites = frozenset(json.loads(ranged))
    decoded = RoundDescriptor.from_bytes(descriptor)
    is_retired = version < _STAGE_FORMAT or decoded.rule_version != RULE_VERSION
    return CommitteeStage(decoded, roster_version, attempt, headers, sites, range_attempt, is_retired)
