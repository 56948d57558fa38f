"""What a site does with its task and data in a gossip run: as for any other work, its policy and ledger come first."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass

from ...core.logs import log_event
from ...modelfile import Model
from ..home import SiteHome
from ..rounds.download import fetch_model
from ..rounds.executor import JobExecutor
from ..rounds.job import Interrupted
from ..rounds.policy_check import check_assignment
from ..task import LocalResult, Measurement
from ..transport.transfer import Connect, ProgressCallback

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SiteTrainer:
    """The ``Hands`` of a site that has joined a federation.

    Args:
        doing: the job and its task.
        home: where models are kept.
        connect: the channel of the moment.
        moved: told of each number of bytes that arrived.
        turn: waits until the site has time for its data, for what is done beside other work.
    """

    executor: JobExecutor
    home: SiteHome
    connect: Connect
    on_bytes: ProgressCallback
    turn: Callable[[], AbstractAsyncContextManager[object]] = nullcontext

    async def initial(self) -> Model:
        """As ``Hands``."""
        return await fetch_model(self.executor.job, self.executor.task, self.home, self.connect, self.on_bytes)

    async def train(self, model: Model, rounds_done: int) -> LocalResult:
        """As ``Hands``; the training is charged to the site's data first."""
        self._require_permitted(rounds_done, trains=True)
        return await self.executor.train(await self.executor.plan_use(), model)

    async def release(self, sha256: str) -> None:
        """As ``Hands``; what was not charged does not leave."""
        await asyncio.to_thread(self.executor.accounts.release, self.executor.job.work, sha256)

    async def permit(self) -> None:
        """As ``Hands``."""
        self._require_permitted(0, trains=True)

    async def evaluate(self, model: Model) -> Measurement:
        """As ``Hands``. A model that may not or cannot be measured is mixed all the same, and the log says why."""
        try:
            async with self.turn():
                self._require_permitted(0, trains=False)
                return await self.executor.evaluate(await self.executor.plan_use(), model)
        except Interrupted:
            raise
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            log_event(log, "model_not_measured", logging.WARNING, error, work=str(self.executor.job.work))
            return Measurement(num_examples=0, metrics={})

    def _require_permitted(self, rounds_done: int, *, trains: bool) -> None:
        refusal = check_assignment(
            self.home, self.executor.task, self.executor.job.assignment, rounds_done, trains=trains
        )
        if refusal is not None:
            raise refusal.error
