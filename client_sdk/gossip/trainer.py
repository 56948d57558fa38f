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
from ..rounds.executor import Doing
from ..rounds.job import Interrupted
from ..rounds.policy_check import refusal_of
from ..task import LocalResult, Measurement
from ..transport.transfer import Connect, Moved

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SiteHands:
    """The ``Hands`` of a site that has joined a federation.

    Args:
        doing: the job and its task.
        home: where models are kept.
        connect: the channel of the moment.
        moved: told of each number of bytes that arrived.
        turn: waits until the site has time for its data, for what is done beside other work.
    """

    doing: Doing
    home: SiteHome
    connect: Connect
    moved: Moved
    turn: Callable[[], AbstractAsyncContextManager[object]] = nullcontext

    async def initial(self) -> Model:
        """As ``Hands``."""
        return await fetch_model(self.doing.job, self.doing.task, self.home, self.connect, self.moved)

    async def train(self, model: Model, rounds_done: int) -> LocalResult:
        """As ``Hands``; the training is charged to the site's data first."""
        self._require_permitted(rounds_done, trains=True)
        return await self.doing.train(await self.doing.ask(), model)

    async def release(self, sha256: str) -> None:
        """As ``Hands``; what was not charged does not leave."""
        await asyncio.to_thread(self.doing.accounts.release, self.doing.job.work, sha256)

    async def permit(self) -> None:
        """As ``Hands``."""
        self._require_permitted(0, trains=True)

    async def measure(self, model: Model) -> Measurement:
        """As ``Hands``. A model that may not or cannot be measured is mixed all the same, and the log says why."""
        try:
            async with self.turn():
                self._require_permitted(0, trains=False)
                return await self.doing.measure(await self.doing.ask(), model)
        except Interrupted:
            raise
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            log_event(log, "model_not_measured", logging.WARNING, error, work=str(self.doing.job.work))
            return Measurement(num_examples=0, metrics={})

    def _require_permitted(self, rounds_done: int, *, trains: bool) -> None:
        refusal = refusal_of(self.home, self.doing.task, self.doing.job.assignment, rounds_done, trains=trains)
        if refusal is not None:
            raise refusal.error
