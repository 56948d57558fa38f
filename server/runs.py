"""Run lifecycle. One asyncio task drives each run and may be cancelled at any point."""

from __future__ import annotations

import asyncio
import logging

from ..core.logs import log_event
from ..errors import (
    Corrupt,
    FoedusError,
    NotFound,
    QuorumNotMet,
    RoundFailed,
    RunStateError,
    SecureSumFailed,
    StoreError,
)
from ..privacy.secagg.abort import AbortCode
from ..protos.messages import Outcome, Phase, Release, Work
from .coordinators.resumption import cancel_unfinished, prepare_resume
from .coordinators.round_loop import run_round
from .federation import Federation
from .retired_runs import require_not_retired
from .rounds.assignments import list_open_work
from .rounds.buffer import list_buffered, list_training, make_training_work
from .rounds.evaluation_gaps import conclude_evaluation_only, describe_missing_metrics, require_first_metrics
from .rounds.membership import describe_missed, record_round, warn_of_exclusions
from .rounds.pausing import pause_if_futile, warn_of_divergence
from .rounds.peers import describe_unmerged
from .rounds.protection import get_protection
from .rounds.shortening import KEEPS_MODEL
from .rounds.stopping import check_privacy_budget, is_last_round
from .rounds.trial_runs import record_estimate
from .run_files import fetch_models, fetch_received
from .storage.best_models import upgrade_best_models
from .storage.records import ALIVE, Round, RoundState, Run, RunState, Verdict
from .studies.proposals import announce_end, propose_run
from .studies.status import send_status

log = logging.getLogger(__name__)


class RunManager:
    """Manager that starts, pauses, resumes and stops runs. All progress is kept in the database."""

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._tasks: dict[str, asyncio.Task[None]] = {}
        fed.hold = self.hold

    def recover(self) -> None:
        """Resume the runs that were queued or running when the server last exited."""
        upgrade_best_models(self._fed.runs, self._fed.rounds)
        for run in self._fed.runs.all((RunState.QUEUED, RunState.RUNNING)):
            self._drive(run.id)

    def start(self, run: Run) -> None:
        """Start a newly created run."""
        self._drive(run.id)

    def restart(self, id: str) -> None:
        """Replace a run's task, if it has one, so that it continues from the database as after a server restart."""
        if (previous := self._tasks.get(id)) is not None and not previous.done():
            previous.cancel()
            self._drive(id, after=previous)

    async def pause(self, id: str, reason: str = "paused by an operator") -> Run:
        """Pause a running run, or raise RunStateError. Work in progress at the sites is still accepted."""
        run = self._fed.runs.move(id, RunState.PAUSED, allowed=(RunState.RUNNING,), reason=reason)
        self._fed.held.pop(id, None)
        await self._interrupt(id)
        self._publish(run)
        return run

    def resume(self, id: str) -> Run:
        """Resume a paused or failed run, or retry a waiting one now. Otherwise raise RunStateError."""
        fed, run = self._fed, self._fed.runs.find(id)
        require_not_retired(run, "resumed")
        if run.state.terminal and not run.plan.trains and fed.rounds.num_done(id):
            hint = "submit it again; --dry-run first shows whether the sites accept it"
            raise RunStateError(f"the evaluation of run {id} is over and cannot be resumed", hint=hint)
        if run.state is RunState.FINISHED:
            hint = f"'foedus run extend {id} --rounds N' adds rounds to a finished run"
            raise RunStateError(f"run {id} is finished and cannot be resumed", hint=hint)
        if run.state is RunState.RUNNING and id in fed.backing_off and id not in fed.held:
            fed.feed.publish("retry_requested", run=id)
            return run
        if run.state is RunState.FAILED:
            prepare_resume(fed, run)
            _verify_updates(fed, run)
        if fed.held.pop(id, None) is None:
            run = fed.runs.move(id, RunState.RUNNING, allowed=(RunState.PAUSED, RunState.FAILED))
        fed.run_sites.forget_sizes(id)  # a site may have changed its policy
        self._publish(run)
        self._drive(id)
        return run

    async def stop(self, id: str) -> Run:
        """Stop a run permanently and keep its last model. Raise RunStateError if it is finished or stopped."""
        run = self._fed.runs.move(
            id, RunState.STOPPED, allowed=(*ALIVE, RunState.FAILED), reason="stopped by an operator"
        )
        self._fed.held.pop(id, None)
        await self._interrupt(id)
        self._release(run, Outcome.CANCELLED, "the run was stopped")
        self._publish(run)
        return run

    def hold(self, id: str, reason: str) -> None:
        """Pause a run without an operator, as after a server-side failure such as a full disk."""
        task = self._tasks.pop(id, None)
        if task is not None and task is not asyncio.current_task():
            task.cancel()
        try:
            run = self._fed.runs.move(id, RunState.PAUSED, allowed=(RunState.RUNNING,), reason=reason)
        except RunStateError:
            return
        except StoreError as error:
            # The pause could not be stored, so the run resumes automatically after a restart.
            self._fed.held[id] = reason
            log_event(log, "run_held", logging.ERROR, error, run=id, cause=reason)
            return
        self._fed.held.pop(id, None)
        self._publish(run)

    async def drain(self) -> None:
        """Cancel every run's task without changing its state, so that it resumes after a restart."""
        for id in list(self._tasks):
            await self._interrupt(id)

    async def wait(self, id: str) -> None:
        """Wait until a run has ended or is paused."""
        if (task := self._tasks.get(id)) is not None:
            await asyncio.wait([task])

    @property
    def num_active(self) -> int:
        """Number of runs with an active task."""
        return len(self._tasks)

    def _drive(self, id: str, after: asyncio.Task[None] | None = None) -> None:
        task = asyncio.create_task(self._run(id, after), name=f"run {id}")
        self._tasks[id] = task

        def forget(done: asyncio.Task[None]) -> None:
            if self._tasks.get(id) is done:
                del self._tasks[id]

        task.add_done_callback(forget)

    async def _interrupt(self, id: str) -> None:
        task = self._tasks.pop(id, None)
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def _run(self, id: str, after: asyncio.Task[None] | None = None) -> None:
        if after is not None:
            try:
                await asyncio.wait([after])
            finally:  # whoever waits for this task to be cancelled must not overlap with the earlier one
                await asyncio.wait([after])
        try:
            run = self._fed.runs.find(id)
            if run.state is RunState.QUEUED:
                run = self._fed.runs.move(id, RunState.RUNNING, allowed=(RunState.QUEUED,))
                self._publish(run)
                await self._fetch(run)
            else:
                await self._fetch(run)
                await self._verify_models(run)
            propose_run(self._fed, id)
            await self._advance(run)
        except RunStateError:
            return  # a concurrent pause or stop takes precedence
        except (StoreError, NotFound) as error:
            self.hold(id, str(error))
        except SecureSumFailed as error:
            # Unmasking has begun, which rules out another attempt. The missing responses can still arrive.
            if error.reason == AbortCode.TOO_FEW:
                self.hold(id, f"{error}; resume the run once more sites have reconnected")
            else:
                self._fail(id, error)
        except FoedusError as error:
            self._fail(id, error)
        except Exception as error:  # noqa: BLE001  (a bug must not lose the run)
            log_event(log, "run_broke", logging.ERROR, error, run=id)
            self.hold(id, "an internal error; the server's log has the details")

    async def _advance(self, run: Run) -> None:
        while run.state is RunState.RUNNING:
            last = self._fed.rounds.last(run.id)
            if run.plan.trains and last is not None and last.state in (RoundState.COMMITTED, RoundState.EVALUATED):
                if last.reason != KEEPS_MODEL:
                    record_round(self._fed, run, last)
                warn_of_divergence(self._fed, run, last)
                if not is_last_round(run, last) and pause_if_futile(self._fed, run, last):
                    return
            if last is not None and last.state is RoundState.EVALUATED and is_last_round(run, last):
                warn_of_exclusions(self._fed, run)
                self._end(run.id, RunState.FINISHED, self._conclude(run, last))
                return
            if last is not None and last.state is RoundState.EVALUATED:
                require_first_metrics(self._fed, run, last)
            started = self._fed.clock.monotonic()
            try:
                round = await run_round(self._fed, run)
            except RoundFailed as error:
                if not isinstance(error, QuorumNotMet):  # failed attempts are recorded before their backoff
                    self._fed.metrics.record_round("failed", self._fed.clock.monotonic() - started)
                raise
            if round.state not in (RoundState.COLLECTING, RoundState.CLOSED):
                outcome = "failed" if round.state is RoundState.SPENT else "committed"  # SPENT: aborted after unmasking
                self._fed.metrics.record_round(outcome, self._fed.clock.monotonic() - started)
            run = self._fed.runs.find(run.id)

    def _conclude(self, run: Run, last: Round) -> str:
        """Return the closing reason of a run after its last round, or raise RoundFailed if it has no result."""
        fed = self._fed
        if not run.plan.trains:
            return conclude_evaluation_only(fed, run, last)
        if run.plan.trial:
            record_estimate(fed, run)
        remarks = [
            describe_missed(fed, run, last),
            describe_unmerged(fed, run, last),
            describe_missing_metrics(fed, run),
        ]
        if last.number < run.plan.rounds:
            remarks.insert(0, check_privacy_budget(last))
        return "; ".join(filter(None, remarks))

    async def _fetch(self, run: Run) -> None:
        """Fetch a run's files from the object store, and request the updates again that it has lost."""
        fed = self._fed
        with fed.blobs.pin() as pins:
            await fetch_models(fed, pins, run)
        if lost := await fetch_received(fed, run):
            if not get_protection(fed, run.plan.protection).can_resend(run, fed.rounds.last(run.id)):
                raise next(iter(lost.values()))
            fed.inbox.remove(lost)
            _verify_updates(fed, run)

    async def _verify_models(self, run: Run) -> None:
        round = self._fed.rounds.last(run.id)
        with self._fed.blobs.pin() as pins:
            for sha256 in filter(None, (run.initial_sha256,) if round is None else round.latest):
                await pins.verify(sha256)

    def _fail(self, id: str, error: FoedusError) -> None:
        try:
            self._end(id, RunState.FAILED, str(error))
        except RunStateError:
            return
        except StoreError as store_error:
            self.hold(id, f"{store_error}; original error: {error}")

    def _end(self, id: str, state: RunState, reason: str) -> None:
        run = self._fed.runs.move(id, state, allowed=(RunState.RUNNING,), reason=reason)
        if state is RunState.FAILED:
            cancel_unfinished(self._fed, run)
        else:
            self._release(run, Outcome.CANCELLED, reason)
        self._publish(run)

    def _release(self, run: Run, outcome: Outcome, reason: str) -> None:
        round = self._fed.rounds.last(run.id)
        self._fed.inbox.forget_run(run.id)
        self._fed.blob_collector.collect()  # frees the older models that sites were training from
        if round is not None:
            get_protection(self._fed, round.protection).forget(run, round.number)
        for number, part in (*list_training(self._fed, run), *list_buffered(self._fed, run)):
            self._fed.sessions.send(part.site, Release(make_training_work(run, number), outcome, reason))
        pooling = get_protection(self._fed, run.plan.evaluation.protection)
        for number in range(1, round.number + 1 if round else 1):  # also what a crash left behind
            pooling.forget_evaluation(Work(run.id, number, Phase.EVALUATE))
        works = list_open_work(self._fed, run)
        if run.plan.gossip is not None and round is not None:  # sites keep their mixed model for the next round
            works.add(Work(run.id, round.number, Phase.MIX))
        for work in works:
            for part in self._fed.participations.in_phase(run.id, work.round, work.phase):
                if part.verdict in (Verdict.ASKED, Verdict.ACCEPTED):
                    self._fed.sessions.send(part.site, Release(work, outcome, reason))
        for site, number in self._fed.participations.map_counted_rounds(run.id).items():  # they can delete old state
            self._fed.sessions.send(site, Release(Work(run.id, number, Phase.TRAIN), Outcome.COUNTED))

    def _publish(self, run: Run) -> None:
        self._fed.feed.publish(f"run_{run.state}", run=run.id, detail=run.reason)
        if run.state.terminal:
            announce_end(self._fed, run.id, str(run.state))
        else:
            send_status(self._fed, run.id)


def verify_inbox(fed: Federation) -> None:
    """Reconcile the database with the update files after a crash, and request lost updates again.

    Sites keep an update until its round is committed, so the server does not fsync unmasked updates and may lose some.
    """
    kept = set[tuple[str, int]]().union(*(_verify_updates(fed, run) for run in fed.runs.all(ALIVE)))
    failed = {run.id for run in fed.runs.all((RunState.FAILED,))}  # their files are verified when they are resumed
    for run_id, number in list(fed.inbox.rounds()):
        if (run_id, number) not in kept and run_id not in failed:
            fed.inbox.forget_round(run_id, number)


def _verify_updates(fed: Federation, run: Run) -> set[tuple[str, int]]:
    """Request a run's lost updates again, and return the rounds whose files are still needed."""
    if run.plan.buffer is not None and not run.plan.mode.hides_updates:
        return _verify_buffer(fed, run)
    if run.plan.gossip is not None:  # the inbox holds relayed messages that sites have yet to fetch
        return {(run.id, round.number) for round in fed.rounds.all(run.id)[-1:]}
    kept: set[tuple[str, int]] = set()
    open = True  # whether the round after this one has yet to be committed
    for round in reversed(fed.rounds.all(run.id)[-2:]):
        kept.add((run.id, round.number))
        late_counts, open = open, round.state in (RoundState.COLLECTING, RoundState.CLOSED)
        work = Work(run.id, round.number, Phase.TRAIN)
        for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN):
            path = fed.inbox.update(run.id, round.number, part.site)
            if not part.sha256 or fed.inbox.files.has_digest(path, part.sha256):
                continue
            if not get_protection(fed, run.plan.protection).can_resend(run, round):
                fed.inbox.remove([path])  # it was fsynced, so the disk is at fault; the run will be held
            elif open and part.verdict is Verdict.ACCEPTED:
                fed.rounds.ask_again(work, part.site)
            elif late_counts and part.verdict is Verdict.LATE:
                fed.participations.settle(
                    work, part.site, Verdict.LATE, code=Corrupt.__name__, reason="the server lost the update file"
                )
    return kept


def _verify_buffer(fed: Federation, run: Run) -> set[tuple[str, int]]:
    """Request the lost updates of an asynchronous run again, and return the rounds whose files are still needed."""
    for number, part in list_buffered(fed, run):
        path = fed.inbox.update(run.id, number, part.site)
        if not fed.inbox.files.has_digest(path, part.sha256 or ""):
            fed.rounds.ask_again(make_training_work(run, number), part.site)
    return {(run.id, number) for number, _ in (*list_training(fed, run), *list_buffered(fed, run))}
