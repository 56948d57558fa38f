"""What is fetched from the server: the model of an assignment, held against what was announced and what is installed
here; and what other sites have sealed for this one in secure sums."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from ...core.files import storage_errors, sync_file
from ...core.logs import log_event
from ...errors import FoedusError, LayoutMismatch, StoreError
from ...modelfile import Model, ModelFile
from ..home import SiteHome
from ..loading import InstalledTask
from ..storage.local_buffers import restore_local_buffers
from ..transport.backoff import Backoff
from ..transport.transfer import Connect, ProgressCallback, download, is_retryable
from .job import Interrupted, Job
from .task_thread import run_task_code

log = logging.getLogger(__name__)


async def fetch_model(
    job: Job, task: InstalledTask, home: SiteHome, connect: Connect, moved: ProgressCallback
) -> Model:
    """The model that a job starts from, however often the connection breaks.

    Args:
        job: whose.
        task: the one that the job is for.
        home: where models and this site's own buffers are kept.
        connect: the channel of the moment.
        moved: told of each number of bytes that arrived.

    Raises:
        Interrupted: the job was called off.
        LayoutMismatch: the model is not the one announced, or not one of this task.
        StoreError: it cannot be kept here.
        FoedusError: another attempt would fare no better.
    """
    order, backoff = job.assignment, Backoff()
    while True:
        if job.stop.is_set():
            raise Interrupted
        try:
            path = await download(connect, home.models, order.model_sha256, order.model_bytes, moved)
            break
        except FoedusError as error:
            if not is_retryable(error) or isinstance(error, StoreError):
                raise
            log_event(log, "download_interrupted", work=str(job.work), reason=str(error))
            await job.pause(backoff)
    model = await asyncio.to_thread(lambda: ModelFile.open(path).read())
    if model.layout.digest != order.layout_sha256:
        raise LayoutMismatch("the model received does not have the layout announced")
    expected = await run_task_code(task.task.layout)
    model.layout.require(expected, f"task {order.task!r} at this site")
    # DP-SGD changes no buffer, and those of rounds without it must not leave with its updates.
    if order.local_buffers and order.privacy is None:
        model = restore_local_buffers(model, home.checkpoints, job.work)
    return model


async def fetch_share(folder: Path, connect: Connect, sha256: str, num_bytes: int) -> None:
    """What another site has sealed for this one, into a file named by its digest, however often the connection breaks.

    Args:
        folder: where it is to lie.
        connect: the channel of the moment.
        sha256: its digest, in hex.
        num_bytes: its size.

    Raises:
        StoreError: it cannot be kept here.
        FoedusError: another attempt would fare no better; the server has no such box for this site any more.
    """
    backoff = Backoff()
    while True:
        try:
            path = await download(connect, folder, sha256, num_bytes, lambda _: None, kept=None)
            break
        except FoedusError as error:
            if not is_retryable(error) or isinstance(error, StoreError):
                raise
            log_event(log, "download_interrupted", box=sha256, reason=str(error))
            await asyncio.sleep(backoff.next_seconds())
    with storage_errors(f"keeping {path}"):
        await asyncio.to_thread(sync_file, path)
