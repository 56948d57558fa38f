"""Resumable uploads of updates. Each is verified against its header, then accepted or rejected exactly once."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

from ...algorithms.extras import build_update_layout
from ...algorithms.scaling.measuring_round import bind_round
from ...core.files import storage_errors, sync_file, sync_folder
from ...errors import DiskFull, FoedusError, InvalidUpdate, LayoutMismatch, SecureSumFailed, StaleRound, StoreError
from ...models.layout import Layout
from ...protos.incoming import IncomingFile
from ...protos.messages import Receipt, UploadHeader
from ..federation import Federation
from ..storage.records import Participation, Round
from .admission import Upload, process_bytes
from .metrics import limit_report
from .protection import get_protection

DISK_RESERVE_BYTES = 64 << 20  # free space to leave after an upload


@dataclass(slots=True, eq=False)
class IncomingUpdate:
    """One update in transit."""

    upload: Upload
    layout: Layout
    file: IncomingFile
    replaced: bool = field(default=False)

    @property
    def site(self) -> str:
        return self.upload.site

    @property
    def header(self) -> UploadHeader:
        return self.upload.header


@dataclass(frozen=True, slots=True, eq=False)
class _Reservation:
    """A disk space reservation for an upload whose partial file is still being hashed."""

    missing_bytes: int


class UploadReceiver:
    """Receives updates. Call ``begin``, then ``write`` for each chunk, then ``finish``."""

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._incoming: dict[tuple[str, int, str], IncomingUpdate] = {}
        self._reservations: dict[tuple[str, int, str], _Reservation] = {}
        self._deciding: WeakValueDictionary[tuple[str, int, str], asyncio.Lock] = WeakValueDictionary()

    async def begin(self, site: str, header: UploadHeader) -> IncomingUpdate | Receipt:
        """Start or resume an upload, or return its receipt if it is already decided.

        Raises:
            StaleRound: The work was not assigned, a newer stream took over, or the masks are for an earlier attempt.
            DiskFull: The update does not fit on the disk.
        """
        header = limit_report(self._fed, header)
        if (deciding := self._deciding.get((header.run, header.round, site))) is not None:
            async with deciding:  # a new stream could otherwise replace a file that has passed its checks
                pass
        _, round = self._find_assignment(site, header)
        upload = get_protection(self._fed, round.protection).open_upload(site, header)
        admitted = self._admit(upload)
        return admitted if isinstance(admitted, Receipt) else await self._open(upload)

    def _find_assignment(self, site: str, header: UploadHeader) -> tuple[Participation, Round]:
        part = self._fed.participations.find(header.work, site)
        round = self._fed.rounds.find(header.run, header.round)
        # Unknown runs and other sites' runs give the same error, so that a site cannot discover runs.
        if part is None or round is None:
            raise StaleRound(f"{site} was not asked to train in {header.work}")
        return part, round

    def _admit(self, upload: Upload) -> tuple[Layout, bool] | Receipt:
        """Return (the update's layout, is late) if the upload may proceed, otherwise its receipt."""
        part, round = self._find_assignment(upload.site, upload.header)
        run = self._fed.runs.find(upload.header.run)
        if (receipt := upload.find_receipt(round, part)) is not None:
            return receipt
        try:
            # The run's layout never changes; the model of an earlier round may be gone.
            layout = bind_round(self._fed.layout(run.initial_sha256), run.plan.training, round.number)
            late = upload.check(run, round, layout)
        except (StaleRound, LayoutMismatch, InvalidUpdate) as error:
            return upload.reject(error)
        return build_update_layout(run.plan.algorithm, layout, round.number), late

    def write(self, incoming: IncomingUpdate, offset: int, data: memoryview) -> None:
        """Append a chunk.

        Raises:
            ProtocolError: The chunk is empty, has the wrong offset or exceeds the announced size.
            StaleRound: A newer stream of the same site took over.
            DiskFull: The chunk cannot be stored. Earlier chunks are kept.
        """
        _require_newest(incoming)
        with self._pause_on_store_error(incoming.header):
            incoming.file.write(offset, data)
        self._fed.collector.keep_alive(incoming.site)

    async def finish(self, incoming: IncomingUpdate) -> Receipt:
        """Verify the complete upload, store the decision and return the receipt.

        Raises:
            CorruptTransfer: The content does not match the header, and the site must resend it.
            StaleRound: A newer stream of the same site took over.
        """
        header = incoming.header
        async with self._deciding.setdefault((header.run, header.round, incoming.site), asyncio.Lock()):
            _require_newest(incoming)
            return await self._finish(incoming)

    def abandon(self, incoming: IncomingUpdate) -> None:
        """Close an interrupted upload, keeping the received bytes for a retry."""
        self._close(incoming)

    async def _finish(self, incoming: IncomingUpdate) -> Receipt:
        fed, header, site = self._fed, incoming.header, incoming.site
        partial = fed.inbox.partial(header.run, header.round, site, header.sha256)
        self._close(incoming)
        incoming.file.verify(header.sha256, partial)
        failed: InvalidUpdate | StoreError | SecureSumFailed | None = None
        try:
            if header.masked and not fed.inbox.files.is_cache:
                # A site cannot recreate a masked update once the other sites have acknowledged it.
                with storage_errors(f"storing the update of {site}"):
                    await asyncio.to_thread(sync_file, partial)
            await incoming.upload.scan(incoming.layout, partial)
        except (InvalidUpdate, StoreError, SecureSumFailed) as error:  # a finished round deletes the file
            failed = error
        if failed is None:
            try:
                if (receipt := await self._store(incoming.upload, partial)) is not None:
                    return receipt
            except StoreError as error:
                failed = error
        return self._decide(incoming.upload, failed, partial)

    async def _store(self, upload: Upload, partial: Path) -> Receipt | None:
        """Move a valid upload into place, as durably as its receipt requires. Return a receipt if it is not wanted.

        The caller holds the site's lock, so that no other upload is accepted for this file before its own decision.
        """
        inbox, header, site, path = self._fed.inbox, upload.header, upload.site, upload.path
        async with inbox.files.stage(partial, path, header.sha256) as record:
            if isinstance(admitted := self._admit(upload), Receipt):
                return admitted
            with storage_errors(f"storing the update of {site}"):
                os.replace(partial, path)
            with self._pause_on_store_error(header):
                record()
        if header.masked and not inbox.files.is_cache:
            with storage_errors(f"storing the update of {site}"):
                await asyncio.to_thread(sync_folder, path.parent)
        return None

    def _decide(self, upload: Upload, failed: FoedusError | None, partial: Path) -> Receipt:
        # No await here: the round must not close between the check and the write.
        # A closed round is final, so an invalid update found afterwards counts as late, not as Byzantine.
        admitted = self._admit(upload)
        if isinstance(admitted, Receipt):
            return admitted
        _, late = admitted
        if isinstance(failed, StoreError):
            raise failed
        if failed is not None:
            partial.unlink(missing_ok=True)
            return upload.reject(failed, late=late)
        with self._pause_on_store_error(upload.header):
            return upload.accept(late=late)

    async def _open(self, upload: Upload) -> IncomingUpdate | Receipt:
        fed, site, header = self._fed, upload.site, upload.header
        key = (header.run, header.round, site)
        earlier = self._incoming.pop(key, None)
        if earlier is not None:
            earlier.replaced = True
            earlier.file.close()
        with self._pause_on_store_error(header):
            self._reservations.pop(key, None)
            reservation = self._reserve_space(site, header)
            # Hashing a large partial file takes seconds, so it runs off the event loop.
            self._reservations[key] = reservation
            num_bytes = max(header.num_bytes, header.num_bytes - reservation.missing_bytes)
            opening = process_bytes(num_bytes, fed.inbox.open_partial, header.run, header.round, site, header.sha256)
            failed: StoreError | None = None
            try:
                received, digest = await opening
            except StoreError as error:
                failed = error
            finally:
                newest = self._reservations.get(key) is reservation
                if newest:
                    del self._reservations[key]
            # The state may have changed during the await, so check again. There is no await below.
            if not newest:
                raise StaleRound("this upload was replaced by a newer attempt from the same site")
            admitted = self._admit(upload)
            if isinstance(admitted, Receipt):
                return admitted
            if failed is not None:
                raise failed
            layout, _ = admitted
            path = fed.inbox.partial(header.run, header.round, site, header.sha256)
            with storage_errors(f"receiving the update of {site}"):
                file = path.open("ab", buffering=0)
        incoming = IncomingUpdate(upload, layout, IncomingFile(file, header.num_bytes, received, digest))
        self._incoming[key] = incoming
        return incoming

    def _reserve_space(self, site: str, header: UploadHeader) -> _Reservation:
        """Reserve disk space for the rest of an upload, allowing for all other uploads in progress."""
        partial = self._fed.inbox.partial(header.run, header.round, site, header.sha256)
        stored = partial.stat().st_size if partial.exists() else 0
        reserved = sum(other.file.missing_bytes for other in self._incoming.values())
        reserved += sum(other.missing_bytes for other in self._reservations.values())
        free = shutil.disk_usage(self._fed.inbox.folder).free
        if free - reserved < header.num_bytes - stored + min(DISK_RESERVE_BYTES, header.num_bytes):
            raise DiskFull(
                f"an update of {header.num_bytes} bytes does not fit into the {free} bytes left on the disk"
                + (f", of which {reserved} are reserved for other uploads" if reserved else ""),
                hint="free some space; the run can then be resumed",
            )
        return _Reservation(header.num_bytes - stored)

    def _close(self, incoming: IncomingUpdate) -> None:
        incoming.file.close()
        key = (incoming.header.run, incoming.header.round, incoming.site)
        if self._incoming.get(key) is incoming:
            del self._incoming[key]

    @contextmanager
    def _pause_on_store_error(self, header: UploadHeader) -> Iterator[None]:
        """Pause the run if the block raises ``StoreError``."""
        try:
            yield
        except StoreError as error:
            self._fed.hold(header.run, str(error))
            raise


def _require_newest(incoming: IncomingUpdate) -> None:
    if incoming.replaced:
        raise StaleRound("this upload was replaced by a newer attempt from the same site")
