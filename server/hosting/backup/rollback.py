"""Detection of a restore from what the sites say, whether it was made with the command or by copying the home.

A site's watermarks are checked before it gets any assignment. If the server knows that it was restored, a site's
refusal of a round as finished is evidence too.
"""

from __future__ import annotations

import logging

from sqlalchemy import Select, bindparam, func, select

from ....core.logs import log_event
from ....errors import NotFound
from ....protos.messages import Outcome, Phase, Refusal, Release, Work
from ...federation import Federation
from ...notices import record_notice
from ...rounds.assignments import RECENT_RUNS
from ...rounds.objections import refuses_finished_round
from ...runs import RunManager
from ...sessions import LiveSession
from ...storage.audit_log import append_event
from ...storage.database import json_value
from ...storage.database.schema import EVENTS
from ...storage.noise import load_accounts
from ...storage.records import ALIVE, Notice, RoundState, Run, RunState
from .lost_rounds import (
    ENDED,
    LOST,
    OPEN,
    Loss,
    describe_obstacle,
    has_site_target,
    list_lost_rounds,
    repeats_rounds,
    skip_rounds,
)
from .restore import RESTORED
from .watermarks import Progress, Watermarks

log = logging.getLogger(__name__)


class RollbackGuard:
    """Keeps the sites' watermarks current, and adjusts the runs whose later rounds the server has lost."""

    def __init__(self, fed: Federation, runs: RunManager, authority_key: bytes) -> None:
        self._fed = fed
        self._runs = runs
        self._watermarks = Watermarks(fed, authority_key)
        self._reported: set[str] = set()  # runs
        fed.sessions.before_send = self._watermarks.precede

    def greet(self, session: LiveSession) -> None:
        """Act on a connecting site's watermarks and update them. Call this before sending the site any work.

        Raises:
            StoreError: A loss could not be recorded. The run is held, and the site must not be served.
        """
        fed, marks = self._fed, self._watermarks
        held = list(filter(None, map(marks.read, session.hello.watermarks)))
        lost = [(run, progress) for progress in filter(marks.is_lost, held) if (run := self._recover(progress))]
        active = [
            run for run in fed.runs.recent(RECENT_RUNS) if fed.participations.has_participated(run.id, session.site)
        ]
        for run in active if session.hello.peer_card else ():
            lacks_watermark = run.state in ALIVE and all(progress.run != run.id for progress in held)
            if run.plan.gossip is not None and lacks_watermark and _find_restore(fed, run) == RESTORED:
                self._stop_gossip(run, session.site)
        marks.greet(session)
        for run, progress in lost:
            session.send(Release(Work(run.id, progress.round, Phase.TRAIN), Outcome.CANCELLED, LOST))
            marks.send(session, run.id, rewind=repeats_rounds(run.plan))
        for run in reversed(active):
            marks.send(session, run.id)

    def record_refusal(self, session: LiveSession, refusal: Refusal) -> None:
        """Skip the open round if a site refuses it as finished and the server knows that it was restored."""
        fed, work = self._fed, refusal.work
        if not work.phase.trains or not refuses_finished_round(refusal):
            return
        run, rounds = fed.runs.find(work.run), fed.rounds.all(work.run)
        if run.state not in ALIVE or rounds[-1].state not in OPEN or rounds[work.round - 1].state is RoundState.LOST:
            return
        if run.plan.buffer is None and work.round != rounds[-1].number:
            return
        num_lost = sum(round.state is RoundState.LOST for round in rounds)
        if num_lost >= run.plan.rounds - (0 if run.plan.gossip else num_lost):
            return  # more than the planned rounds cannot have been lost
        if _find_restore(fed, run) is not None:
            log_event(log, "rollback_detected", logging.WARNING, run=run.id, round=work.round, site=session.site)
            self._skip(run, Loss(rounds[-1].number))

    def _recover(self, progress: Progress) -> Run | None:
        """Adjust a run to a lost watermark, and return it. Return None if the run itself was lost or deleted."""
        fed, is_new = self._fed, progress.run not in self._reported
        self._reported.add(progress.run)
        if is_new:
            log_event(log, "rollback_detected", logging.WARNING, run=progress.run, round=progress.round)
        try:
            run = fed.runs.find_listed(progress.run)
        except NotFound:
            return None
        if not repeats_rounds(run.plan):
            self._skip(
                run, Loss(progress.round, progress.unix_seconds, progress.allows_repeats, progress.extended_after)
            )
        elif is_new:
            outcome = "but those rounds are lost" if run.state in ENDED else "and the run repeats the lost rounds"
            self._notify(run, [f"The sites had reached round {progress.round}, {outcome}."])
            with fed.runs.store.transaction(f"recording the repeated rounds of run {run.id}") as db:
                append_event(db, fed.clock.now(), "rounds_repeated", {"run": run.id, "round": progress.round})
        roster = fed.rosters.latest()
        if progress.roster_version > (roster.version if roster else 0):
            text = (
                f"The restore lost roster {progress.roster_version}, and sites that have seen it refuse older ones. "
                f"Check the members, then run 'foedus roster sign --version {progress.roster_version + 1}'."
            )
            record_notice(fed, run.id, Notice("roster_lost", text))
        return run

    def _skip(self, run: Run, loss: Loss) -> None:
        fed, plan = self._fed, run.plan
        if not (lost := list_lost_rounds(fed, run, loss)):
            return
        self._runs.hold(run.id, "recording the rounds that were lost in a restore")  # cancels the run's task
        last = fed.rounds.last(run.id)
        stopped = skip_rounds(fed, run, lost, loss)
        fed.feed.publish("rounds_lost", run=run.id, round=lost[-1], detail=f"{len(lost)} round(s) {LOST}")
        for site in last.available if last else ():
            fed.sessions.send(site, Release(Work(run.id, lost[-1], Phase.TRAIN), Outcome.CANCELLED, LOST))
        if stopped:
            fed.feed.publish("run_stopped", run=run.id, detail=stopped)
            return
        kept = "their own latest models" if plan.gossip else "the restored model, with as many new rounds as were lost"
        sentences = [f"The run skips the round numbers that the sites had used. They continue from {kept}."]
        if run.state in ENDED:
            sentences = [f"The sites had reached round {loss.through}, but those rounds are lost."]
        if plan.site_privacy is not None or plan.secure.noise != "none":
            # Without an account, only a further release would charge the lost rounds.
            is_uncharged = run.retired and not load_accounts(fed.runs.store, run.id)
            sentences.append(f"{'Only the ε of each site' if is_uncharged else 'Its ε'} includes the lost rounds.")
        can_continue = run.state is not RunState.STOPPED and not run.retired
        if plan.mode.hides_updates and can_continue and not loss.allows_repeats:
            sentences.append(
                "A site with strict limits refuses a second sum from that model (model-reused) unless its policy's "
                f"secure.repeat_starts covers this run. Once it does, continue with 'foedus run resume {run.id}'."
            )
        self._notify(run, sentences)
        if run.state is RunState.RUNNING:
            self._runs.resume(run.id)
        elif run.state is RunState.QUEUED:
            self._runs.start(run)

    def _notify(self, run: Run, sentences: list[str]) -> None:
        if run.plan.gossip is None and (run.plan.example_privacy or run.plan.evaluation.privacy):
            excess = ", so their ε can exceed the plan's target" if has_site_target(run.plan) else ""
            sentences.append(f"The sites' ledgers charge both the lost and the new rounds{excess}.")
        if run.state is RunState.FINISHED and not run.retired:
            sentences.append(f"To add rounds, use 'foedus run extend {run.id}'.")
        text = " ".join(["The server was restored from a backup.", *sentences])
        record_notice(self._fed, run.id, Notice("server_restored", text))

    def _stop_gossip(self, run: Run, site: str) -> None:
        """Stop a restored gossip run for a member without a watermark, which would repeat a round and its masks."""
        self._runs.hold(run.id, LOST)
        reason = describe_obstacle(run, f"{site} cannot say what round it had reached")
        self._fed.runs.move(run.id, RunState.STOPPED, allowed=ALIVE, reason=reason)
        self._fed.feed.publish("run_stopped", run=run.id, detail=reason)


def _find_restore(fed: Federation, run: Run) -> str | None:
    """Return the name of the latest entry that records a restore, unless the run has closed a round since."""
    rows = fed.runs.store.query(_select_restore, run=run.id, created=run.created)
    return rows[0]["name"] if rows and rows[0]["name"] != "round_closed" else None


def _select_restore() -> Select[str]:
    event, run = EVENTS.c, bindparam("run", type_=EVENTS.c.name.type)
    found = select(event.name).where(
        event.name.in_((RESTORED, "rounds_lost", "rounds_repeated", "round_closed")),
        event.unix_seconds >= bindparam("created"),
        func.coalesce(json_value(event.fields, "run"), run) == run,
    )
    return found.order_by(event.seq.desc()).limit(1)
