"""Small models and updates on a site's session, and batches of its messages."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from ...errors import FoedusError
from ...protos.bounds import MAX_INLINE_BYTES
from ...protos.messages import INLINE_MODELS, Assignment, InlineReceipt, InlineUpdate, Receipt, ServerMessage
from ...protos.v1 import session_pb2
from ...protos.wire import server_message_to_pb
from ..federation import Federation
from ..rounds.uploads import UploadReceiver
from ..run_files import fetch_layout
from ..sessions import LiveSession

BATCH_BYTES = 64 << 10  # messages are joined up to this size
STORAGE_SECONDS = 5.0  # longest wait for the object store, during which the session reads no heartbeats


def attach_model(fed: Federation, session: LiveSession, assignment: Assignment) -> Assignment:
    """Add a small model to an assignment, which saves the site a download. The site still verifies its digest."""
    needs_whole_model = not (assignment.peers or assignment.split or assignment.patches or assignment.staleness)
    if (
        assignment.model_bytes > MAX_INLINE_BYTES
        or not needs_whole_model
        or assignment.model_sha256 == session.inline_sha256
        or INLINE_MODELS not in session.hello.features
        or session.closing  # the site may have been revoked
    ):
        return assignment
    with suppress(FoedusError, OSError):  # the site's download then reports the problem
        content = _read_model(fed.blobs.path(assignment.model_sha256))
        session.inline_sha256 = assignment.model_sha256
        fed.metrics.count_bytes("down", len(content))
        fed.activity.count_download(session.site, assignment.work, len(content))
        return replace(assignment, model_content=content)
    return assignment


async def receive_update(fed: Federation, intake: UploadReceiver, site: str, update: InlineUpdate) -> InlineReceipt:
    """Receive an update like a stream with one chunk. After an error, the site repeats it as a stream."""
    try:
        if not fed.inbox.files.is_cache:
            return InlineReceipt(update.number, await _receive(fed, intake, site, update))
        async with asyncio.timeout(STORAGE_SECONDS):
            return InlineReceipt(update.number, await _receive(fed, intake, site, update))
    except (FoedusError, TimeoutError):
        return InlineReceipt(update.number, None)


async def _receive(fed: Federation, intake: UploadReceiver, site: str, update: InlineUpdate) -> Receipt:
    await fetch_layout(fed, site, update.header.work)
    upload = await intake.begin(site, update.header)
    if isinstance(upload, Receipt):
        return upload
    try:
        if rest := memoryview(update.content)[upload.file.received :]:
            intake.write(upload, upload.file.received, rest)
        fed.activity.count_upload(site, update.header.work, len(update.content))
        return await intake.finish(upload)
    finally:
        intake.abandon(upload)


def encode_messages(messages: list[ServerMessage]) -> Iterator[session_pb2.ServerMessage]:
    """Encode messages in order. Small ones are joined, so pass several only for a site that reads batches."""
    first, size = None, 0
    for encoded in map(server_message_to_pb, messages):
        size += encoded.ByteSize()
        if first is not None and size <= BATCH_BYTES:
            first.following.append(encoded)
            continue
        if first is not None:
            yield first
        first, size = encoded, encoded.ByteSize()
    if first is not None:
        yield first


@lru_cache(maxsize=16)
def _read_model(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(MAX_INLINE_BYTES)
