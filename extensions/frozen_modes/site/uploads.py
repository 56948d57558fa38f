"""The upload of a site's shares of the sums, if they are too large for a message."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from ....client_sdk.rounds.transport.backoff import Backoff
from ....client_sdk.rounds.transport.transfer import Connect, is_retryable, upload
from ....client_sdk.storage.payload import UploadPayload
from ....core.logs import log_event
from ....errors import FoedusError
from ....privacy.secagg.client.state import Step
from ....privacy.secagg.crypto.signing import SignedMessage
from ....protos.messages import UploadHeader
from ..protocol.share_messages import SumDigest

log = logging.getLogger(__name__)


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
