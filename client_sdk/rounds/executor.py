"""A job's own work: the site's data are asked for, charged, then looked at, and what came of it is checked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from ...modelfile import Model
from ...plan import Protection
from ..ledger.entries import Use
from ..loading import InstalledTask
from ..task import LocalResult, Measurement, TrainingJob, train_model
from .budget import PrivacyBudgets
from .evaluation import evaluate_task
from .job import Interrupted, Job
from .privacy_report import PrivacyReporter
from .task_thread import run_task_code
from .validation import validate_result


@dataclass(frozen=True, slots=True)
class JobExecutor:
    """A job with the task that does it.

    Args:
        job: which may be called off.
        task: installed here.
        training: what the task is told.
        accounts: what work costs this site's datasets.
        reporter: sends the ledger's figures after each charge.
        moved: reports progress, which keeps the round open.
    """

    job: Job
    task: InstalledTask
    training: TrainingJob
    accounts: PrivacyBudgets
    reporter: PrivacyReporter
    moved: Callable[[int], None]

    async def plan_use(self) -> Use:
        """What it is for the site's data.

        Raises:
            BudgetExhausted, ConfigError, StoreError: it may not, or cannot, be done (``Accounts.ask``).
        """
        phase, evaluation = self.job.work.phase, self.job.assignment.evaluation
        return await run_task_code(
            self.accounts.plan_use, self.task, self.training, phase, self._protection, evaluation
        )

    async def train(self, use: Use, received: Model) -> LocalResult:
        """Train from a model, for which the use is charged first.

        Raises:
            Interrupted: the job was called off.
            BudgetExhausted, InvalidUpdate, FoedusError: it may not be done, or came to nothing that could be sent.
        """
        use = await self._attach_split(use)
        await run_task_code(self.accounts.charge_training, use, self.task, self.training, self._protection)
        await self.reporter.report(use.run)
        result = await run_task_code(train_model, self.task.task, received, self.training)
        if self.job.stop.is_set():
            raise Interrupted
        return validate_result(result)

    async def evaluate(self, use: Use, model: Model) -> Measurement:
        """Measure a model on the site's held-out data, for which the use is charged first.

        Raises:
            Interrupted: the job was called off.
            SiteVeto: the metrics rest on too few examples to leave.
            BudgetExhausted, TaskFailed, FoedusError: it may not be done, or came to nothing that could be sent.
        """
        order = self.job.assignment
        await asyncio.to_thread(self.accounts.charge, await self._attach_split(use))
        await self.reporter.report(use.run)
        check = self._make_check()
        measured = await run_task_code(evaluate_task, self.task.task, model, order.evaluation, order.rounds, check)
        if self.job.stop.is_set():
            raise Interrupted
        self.accounts.require_examples(use, measured.num_examples)
        return measured

    async def _attach_split(self, use: Use) -> Use:
        order = self.job.assignment
        if order.privacy is None and (order.evaluation is None or order.evaluation.privacy is None):
            return use
        return await run_task_code(self.accounts.attach_split, use, self.task, self._make_check())

    def _make_check(self) -> Callable[[], None]:
        """Return a callback for a pass over the data. Progress counts seconds, since the example count is private."""
        clock = self.training.clock
        last = clock.monotonic()

        def check() -> None:
            nonlocal last
            self.job.check()
            if (now := clock.monotonic()) - last >= 1:
                last = now
                self.moved(1)

        return check

    @property
    def _protection(self) -> Protection:
        return self.job.assignment.protection
