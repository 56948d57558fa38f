"""The site's desk: assignments come in, are judged by the policy, done one at a time, and answered.

Work goes on while the connection is down, and what was done is never done again: an update lies
in the outbox until the server has decided, an evaluation is remembered until it is released.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import replace

from ..core.configuration import load
from ..core.logs import log_event
from ..errors import NotFound, StaleRound
from ..modelfile import Model
from ..protos.bounds import printable
from ..protos.config_digest import evaluation_sha256, training_sha256
from ..protos.messages import Assignment, Evaluation, Outcome, Phase, Ready, Refusal, Release, SiteMessage, Work
from .gossip.peer import Peer
from .gossip.trainer import SiteTrainer
from .home import SiteHome
from .loading import InstalledTask
from .policy import Policy
from .rounds.budget import PrivacyBudgets, log_spent
from .rounds.download import fetch_model
from .rounds.encoding import update_blocks
from .rounds.executor import JobExecutor
from .rounds.job import Interrupted, Job, build_refusal, build_training_job
from .rounds.policy_check import check_assignment
from .rounds.privacy_report import PrivacyReporter
from .rounds.task_thread import run_task_code
from .rounds.upload import Uploader, find_update, require_prepared
from .secagg.client import SecAggClient, build_local_context
from .storage.evaluations import EvaluationStore, StoredEvaluation
from .storage.local_buffers import save_local_buffers
from .storage.outbox import Outbox, UpdateMetadata
from .task import LocalResult, Measurement
from .transport.transfer import Connect

log = logging.getLogger(__name__)

Send = Callable[[SiteMessage], None]

MAX_CACHED_EVALUATIONS = 64


class SiteWorker:
    """Does assignments in the order they come.

    Args:
        site: this site's name.
        home: where models, checkpoints and the policy are. The policy is read anew for each
            assignment, so that an administrator's change counts at once.
        tasks: what is installed here.
        outbox: updates on their way.
        sums: this site's part in secure sums.
        accounts: what work costs this site's datasets.
        connect: the channel of the moment.
        say: sends on the session, or drops the message while there is none; the server asks again.
        peer: this site's part in gossip runs.
    """

    def __init__(
        self,
        site: str,
        home: SiteHome,
        tasks: dict[str, InstalledTask],
        outbox: Outbox,
        sums: SecAggClient,
        accounts: PrivacyBudgets,
        connect: Connect,
        say: Send,
        peer: Peer,
    ) -> None:
        self._site = site
        self._home = home
        self._tasks = tasks
        self._outbox = outbox
        self._sums = sums
        self._accounts = accounts
        self._beside: set[asyncio.Task[None]] = set()
        self._connect = connect
        self._reporter = PrivacyReporter(accounts, say)
        self._delivery = Uploader(outbox, sums, accounts, connect, self._moved, self._reporter)
        self._say = say
        self._peer = peer
        self._queue: asyncio.Queue[Job] = asyncio.Queue()
        self._turn = asyncio.Lock()  # whoever holds it has the site's data and machines
        self._jobs: dict[Work, Job] = {}
        self._leaving = False
        self._answers: dict[Work, Evaluation] = {}
        self.current: Work | None = None
        self.progress = 0
        self.last_rejected = ""

    def assign(self, assignment: Assignment) -> None:
        """Take an assignment; one that is here already, or answered, is not taken twice.

        A site that leaves takes none but for what it has to hand on.
        """
        if self._leaving and not _hands_on(assignment):
            return
        answer = self._answers.get(assignment.work)
        if answer is not None and answer.model_sha256 == assignment.model_sha256:
            self._say(answer)
            return
        job = self._jobs.get(assignment.work)
        unites = assignment.work.phase is Phase.UNITE
        again = unites and job is not None and job.assignment.peers != assignment.peers
        if job is not None and (again or job.assignment_sha256 != training_sha256(assignment)):
            job.cancel()  # what it trains is not for this order, or another site leads now
        new = job is None or job.stop.is_set()  # or called off, and now asked for once more
        if job is None or new:
            job = self._jobs[assignment.work] = Job(assignment)
        else:
            job.times_assigned += 1
            if assignment.peers is not None:
                job.assignment = assignment  # another attempt, perhaps, in which what was said before does not count
            if unites:
                self._peer.report_arrivals(assignment)
        if assignment.work.phase is Phase.TRAIN and assignment.protection != "none":
            self._sums.announce(assignment)
            self._do_beside(self._join_sum(job, assignment, new=new))
        elif new:
            self._queue.put_nowait(job)

    def resume_reports(self, *, enabled: bool) -> None:
        """Repeat the recent privacy reports on a new session, if its server accepts them."""
        self._reporter.enabled = enabled
        self._do_beside(self._reporter.report())

    def cancel(self, work: Work) -> None:
        """Stop a piece of work, which has been refused."""
        if work in self._jobs:
            self._jobs[work].cancel()

    def release(self, release: Release) -> None:
        """The server has no more use for a piece of work; nor for training in an earlier round of that run."""
        news = self._answers.pop(release.work, None) is not None
        for work, job in self._jobs.items():
            if release.covers(work):
                job.cancel()
                news = True
        if release.work.phase.trains:
            for round in self._outbox.list_unreleased(release.work.run, release.work.round):
                self._outbox.release(release.work.run, round)
                news = True
            log_spent(self._sums.store.find(release.work.run, release.work.round))
            self._sums.forget(release.work.run, release.work.round)
        self._peer.release(release)
        # With every new session the server says again how the last round ended.
        if release.outcome is Outcome.COUNTED or not news:
            return
        if release.outcome is Outcome.REJECTED:
            self.last_rejected = f"{release.work}: {release.reason}"
        log_event(log, "work_released", work=str(release.work), outcome=release.outcome, reason=release.reason)

    async def run(self) -> None:
        """Do one job after the other, until cancelled."""
        while True:
            job = await self._queue.get()
            self.current = job.work
            try:
                async with self._turn:
                    if not job.stop.is_set():
                        await self._do(job, self._way_of(job))
            finally:
                self.current = None
                if not job.in_background:
                    self._over(job)

    def _way_of(self, job: Job) -> Callable[[Job], Coroutine[object, object, None]]:
        if job.assignment.peers is not None:
            return self._gossip
        return self._train if job.work.phase.trains else self._evaluate

    async def leave(self) -> None:
        """Stop all work, and hand on what gossip runs would miss; this returns when other sites have it."""
        self._leaving = True
        for job in [job for job in self._jobs.values() if job.work.phase not in (Phase.MIX, Phase.UNITE)]:
            job.cancel()
            self.assign(job.assignment)
        await self._peer.leave()

    def interrupt(self) -> None:
        """Call off everything, for shutting down; checkpoints and the outbox stay."""
        self._peer.interrupt()
        for job in self._jobs.values():
            job.cancel()
        for task in self._beside:
            task.cancel()

    def _over(self, job: Job) -> None:
        if self._jobs.get(job.work) is job:
            del self._jobs[job.work]

    def _do_beside(self, what: Coroutine[object, object, None]) -> None:
        task = asyncio.create_task(what)
        self._beside.add(task)  # the event loop alone would not keep it
        task.add_done_callback(self._beside.discard)

    async def _do(self, job: Job, what: Callable[[Job], Coroutine[object, object, None]]) -> None:
        try:
            await what(job)
        except Interrupted:
            log_event(log, "work_interrupted", work=str(job.work))
        except (NotFound, StaleRound) as error:
            # The round went on without us while we were away.
            log_event(log, "work_is_over", work=str(job.work), reason=str(error))
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            self._fail(job.work, error)

    async def _join_sum(self, job: Job, order: Assignment, *, new: bool) -> None:
        """Take part in the exchange of keys beside whatever is being trained; a new job waits until that is allowed,
        so that what the policy forbids is refused once. An update that was prepared need not wait for its turn."""
        work = order.work
        try:
            trained = find_update(self._outbox, order)
            prepared = require_prepared(order, trained, load(Policy, self._home.policy))
            task = self._tasks.get(order.task) if trained else self._permitted(order)
            if task is not None:
                if new and not trained:
                    await self._doing(job, task).plan_use()
                layout = await run_task_code(task.task.layout)
                await self._sums.expect(
                    order, build_local_context(order, layout.num_trainable, prepared, layout.num_buffers)
                )
        except Exception as error:  # noqa: BLE001  (as above)
            self._fail(work, error)
            task = None
        if task is None:
            job.cancel()
        if new and order.staleness:
            await self._go_on(job, self._delivery.deliver)
        elif new:
            self._queue.put_nowait(job)

    def _fail(self, work: Work, error: Exception) -> None:
        self._refuse(work, build_refusal(work, error))

    async def _train(self, job: Job) -> None:
        work, order = job.work, job.assignment
        if self._outbox.find(work.run, work.round, order.model_sha256, job.assignment_sha256) is None:
            task = self._permitted(order)
            if task is None:
                return
            doing = self._doing(job, task)
            use = await doing.plan_use()
            received = await fetch_model(job, task, self._home, self._connect, self._moved)
            try:
                self._outbox.begin(work.run, work.round, order.model_sha256, doing.training.seed, job.assignment_sha256)
            except StaleRound as error:
                self._refuse(work, Refusal(work, error.code, str(error)))
                return
            result = await doing.train(use, received)
            await asyncio.to_thread(self._put, job, received, result)
            log_event(log, "training_finished", work=str(work), steps=result.num_steps, metrics=result.metrics)
        if work.phase is Phase.PREPARE:
            self._say(Ready(work, order.model_sha256))
        elif order.protection == "none":
            await self._delivery.deliver(job)
        else:
            # It can be masked only once others have answered, and the work of other runs need not wait for them.
            job.in_background = True
            self._do_beside(self._go_on(job, self._delivery.deliver))

    def _put(self, job: Job, received: Model, result: LocalResult) -> None:
        work, order = job.work, job.assignment
        if order.local_buffers:
            save_local_buffers(result.model, self._home.checkpoints, work)
        trained = UpdateMetadata(
            layout_sha256=received.layout.digest,
            num_examples=result.num_examples,
            num_steps=result.num_steps,
            metrics=result.metrics,
        )
        blocks = update_blocks(received, result.model)
        self._outbox.put(work.run, work.round, order.model_sha256, blocks, trained)

    async def _go_on(self, job: Job, what: Callable[[Job], Coroutine[object, object, None]]) -> None:
        """Go on with a job while others are on the desk."""
        await self._do(job, what)
        self._over(job)

    async def _evaluate(self, job: Job) -> None:
        order = job.assignment
        task = self._permitted(order)
        if task is None:
            return
        measured = await (self._measure if order.evaluation is None else self._measure_once)(job, task)
        answer = Evaluation(job.work, order.model_sha256, measured.num_examples, dict(measured.metrics))
        while len(self._answers) >= MAX_CACHED_EVALUATIONS:
            del self._answers[next(iter(self._answers))]
        self._answers[job.work] = answer
        self._say(answer)

    async def _measure(self, job: Job, task: InstalledTask) -> Measurement:
        doing = self._doing(job, task)
        use = await doing.plan_use()
        return await doing.evaluate(use, await fetch_model(job, task, self._home, self._connect, self._moved))

    async def _measure_once(self, job: Job, task: InstalledTask) -> Measurement:
        """Return the part of a protected evaluation that may leave unmasked; the same after a restart."""
        order, store = job.assignment, EvaluationStore(self._home)
        key, pooled = evaluation_sha256(order), order.evaluation.pooled_metrics if order.evaluation else []
        stored = await asyncio.to_thread(store.find, key)
        if stored is None:
            result = await self._measure(job, task)
            stored = StoredEvaluation(job.work.run, job.work.round, result.num_examples, dict(result.metrics), pooled)
            await asyncio.to_thread(store.put, key, stored)
        if pooled:
            return Measurement(num_examples=0, metrics={})
        return Measurement(num_examples=stored.num_examples, metrics=stored.metrics)

    def _permitted(self, order: Assignment) -> InstalledTask | None:
        """The task, if it is here and the policy allows the work; a refusal has been said otherwise."""
        work, task = order.work, self._installed(order)
        if task is None:
            return None
        rounds_done, trains = self._outbox.rounds_done(work.run), work.phase.trains
        refusal = check_assignment(self._home, task, order, rounds_done, trains=trains)
        if refusal is not None:
            self._refuse(work, Refusal(work, refusal.code, refusal.reason))
            return None
        return task

    def _installed(self, order: Assignment) -> InstalledTask | None:
        task = self._tasks.get(order.task)
        if task is None:
            reason = f"there is no task {order.task!r} at this site"
            self._refuse(order.work, Refusal(order.work, NotFound.__name__, reason))
        return task

    def _refuse(self, work: Work, refusal: Refusal) -> None:
        reason = printable(refusal.reason)  # a task's error may hold what cannot be encoded
        log_event(log, "work_refused", work=str(work), code=refusal.code, reason=reason)
        self._say(replace(refusal, reason=reason))

    async def _gossip(self, job: Job) -> None:
        task = self._installed(job.assignment)
        if task is None:
            return
        doing, peer = self._doing(job, task), self._peer
        if job.work.phase is Phase.UNITE:
            # Sites wait for each other, and would for ever if each waited at its desk with another run.
            hands = SiteTrainer(doing, self._home, self._connect, self._moved, lambda: self._turn)
            job.in_background = True
            self._do_beside(self._go_on(job, lambda _: peer.merge(job.assignment, hands)))
            return
        hands, order = SiteTrainer(doing, self._home, self._connect, self._moved), None
        while order is not job.assignment:
            order = job.assignment
            await (peer.train if job.work.phase is Phase.TRAIN else peer.mix)(order, hands)

    def _doing(self, job: Job, task: InstalledTask) -> JobExecutor:
        training = build_training_job(job, self._site, self._home.checkpoints, self._moved)
        return JobExecutor(job, task, training, self._accounts, self._reporter, self._moved)

    def _moved(self, amount: int) -> None:
        self.progress += amount


def _hands_on(order: Assignment) -> bool:
    return order.peers is not None and order.peers.settings.hands_on
