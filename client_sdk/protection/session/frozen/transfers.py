"""Transfers of secret shares that are too large for a message, which only ``shares`` has."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path

from .....core.logs import log_event
from .....errors import FoedusError
from .....privacy.secagg.client.state import Step
from .....privacy.secagg.crypto.signing import SignedMessage
from .....privacy.secagg.frozen.protocol.share_messages import SumDigest
from .....protos.messages import SecureMessage, UploadHeader, Work
from ....rounds.transport.backoff import Backoff
from ....rounds.transport.transfer import Connect, is_retryable, upload
from ....storage.payload import UploadPayload

log = logging.getLogger(__name__)


@dataclass(slots=True)
class BackgroundTransfers:
    """File transfers for protocol messages, at most one per ``Work`` because the server waits for each reply."""

    _running: dict[Work, tuple[SecureMessage, asyncio.Task[None]]] = field(default_factory=dict)

    def begin(self, message: SecureMessage, transfer: Callable[[], Coroutine[None, None, None]]) -> None:
        """Start the transfer for a message, unless it is running: the server repeats messages on reconnection."""
        work = message.work
        if work in self._running and self._running[work][0] == message:
            return
        self.stop(work)
        task = asyncio.create_task(transfer())
        self._running[work] = message, task
        task.add_done_callback(lambda done: self._remove(work, done))

    def stop(self, work: Work) -> None:
        """Cancel the transfer for ``work``, if any."""
        if work in self._running:
            self._running.pop(work)[1].cancel()

    def forget(self, run: str, through: int) -> None:
        """Cancel a run's transfers up to and including round ``through``."""
        for work in [work for work in self._running if work.run == run and work.round <= through]:
            self.stop(work)

    async def interrupt(self) -> None:
        """Cancel all transfers for shutdown."""
        tasks = [task for _, task in self._running.values()]
        for work in list(self._running):
            self.stop(work)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _remove(self, work: Work, task: asyncio.Task[None]) -> None:
        if work in self._running and self._running[work][1] is task:
            del self._running[work]


def build_sum_shares_payload(step: Step, path: Path) -> UploadPayload:
    """Return the payload for the shares of sums at ``path``, whose digest is in the step's reply."""
    assert step.reply is not None  # noqa: S101  (a file always accompanies a reply)
    session = step.state.descriptor
    header = UploadHeader(
        run=session.run,
        round=session.round,
        model_sha256=session.model_digest.hex(),
        layout_sha256=session.layout_digest.hex(),
        num_bytes=path.stat().st_size,
        sha256=SumDigest.from_bytes(SignedMessage.from_bytes(step.reply).body).sha256.hex(),
        num_examples=0,
        num_steps=0,
        masked=step.reply,
    )
    return UploadPayload(header, path, seed=0)


async def upload_sum_shares(connect: Connect, payload: UploadPayload) -> None:
    """Upload this site's secret shares of the aggregated updates, retrying after transient failures.

    Raises:
        FoedusError: the upload failed permanently.
    """
    backoff = Backoff()
    while True:
        try:
            receipt = await upload(connect, payload, lambda _: None)
            break
        except FoedusError as error:
            if not is_retryable(error):
                raise
            log_event(log, "upload_interrupted", round=payload.header.round, reason=str(error))
            await asyncio.sleep(backoff.next_seconds())
    log_event(log, "sums_delivered", round=payload.header.round, accepted=receipt.accepted, reason=receipt.reason)
