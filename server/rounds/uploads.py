"""Updates on their way in: resumable, checked against their header, decided once and for good."""

from __future__ import annotations

import asyncio
import os
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from ...core.files import storage_errors, sync_file, sync_folder
from ...errors import DiskFull, FoedusError, InvalidUpdate, LayoutMismatch, SecureSumFailed, StaleRound, StoreError
from ...layout import Layout
from ...privacy.secagg.abort import AbortCode, abort
from ...privacy.secagg.protocol.share_sizes import is_out_of_band
from ...privacy.secagg.server.share_files import DealInfo
from ...protos.incoming import IncomingFile
from ...protos.messages import Receipt, UploadHeader
from ..federation import Federation
from ..model_update.update_file import scan
from ..secagg.share_files import open_sum_shares, require_elements, scan_deal_file
from ..secagg.state import uses_shares
from ..storage.records import RoundState, Verdict
from .admission import awaits_sum_shares, find_receipt, find_sum_shares_receipt, is_late, require_current

DISK_RESERVE_BYTES = 64 << 20


@dataclass(slots=True, eq=False)
class IncomingUpdate:
    """One update in transit."""

    site: str
    header: UploadHeader
    layout: Layout
    file: IncomingFile
    replaced: bool = field(default=False)


@dataclass(frozen=True, slots=True, eq=False)
class _Opening:
    """An upload of which is looked up what has come before: so much has not."""

    missing_bytes: int


class UploadReceiver:
    """Receives updates; for each, begin, then chunks, then finish."""

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._incoming: dict[tuple[str, int, str], IncomingUpdate] = {}
        self._opening: dict[tuple[str, int, str], _Opening] = {}

    async def begin(self, site: str, header: UploadHeader) -> IncomingUpdate | Receipt:
        """Open an upload where it was left, or say what has been decided already.

        Raises:
            StaleRound: the site was never asked for this, has begun again on another stream, or has masked
                the update for an earlier attempt.
            AccessDenied: shares of sums are in another site's name.
            DiskFull: there is no room for the update.
        """
        admitted = self._admit(site, header)
        return admitted if isinstance(admitted, Receipt) else await self._open(site, header)

    def _admit(self, site: str, header: UploadHeader) -> tuple[Layout, bool] | Receipt:
        """The layout of an update that may come, and whether it is late; or what has been decided."""
        fed = self._fed
        part = fed.participations.find(header.work, site)
        round = fed.rounds.find(header.run, header.round)
        # The same answer for another site's run as for none at all: a site learns nothing about either.
        if part is None or round is None:
            raise StaleRound(f"{site} was not asked to train in {header.work}")
        run = fed.runs.find(header.run)
        receipt = (
            find_sum_shares_receipt(fed, site, header, round)
            if awaits_sum_shares(header)
            else find_receipt(part, header)
        )
        if receipt is not None:
            return receipt
        if header.masked and run.plan.protection != "none" and round.state is RoundState.COLLECTING:
            require_current(fed, header, round)
        try:
            # The run's layout never changes; the model of an earlier round may be gone.
            layout = fed.layout(run.initial_sha256)
            if awaits_sum_shares(header):
                return layout, False
            late = is_late(fed, run, round, site, header, layout)
        except (StaleRound, LayoutMismatch, InvalidUpdate) as error:
            return self._reject(site, header, error)
        return layout, late

    def write(self, incoming: IncomingUpdate, offset: int, data: memoryview) -> None:
        """Append a chunk.

        Raises:
            ProtocolError: it is empty, does not continue where the last one ended, or exceeds the header's size.
            StaleRound: the same site has begun again on another stream.
            DiskFull: the chunk could not be stored; what came before stays.
        """
        if incoming.replaced:
            raise StaleRound("the upload goes on in another stream of the same site")
        with self._holding(incoming.header):
            incoming.file.write(offset, data)
        self._fed.collector.keep_alive(incoming.site)

    async def finish(self, incoming: IncomingUpdate) -> Receipt:
        """Check the whole update and record the decision; the receipt may be sent after that.

        Raises:
            CorruptTransfer: the bytes are not the ones announced; the site must send them again.
        """
        fed, header, site = self._fed, incoming.header, incoming.site
        partial = fed.inbox.partial(header.run, header.round, site, header.sha256)
        self._close(incoming)
        incoming.file.verify(header.sha256, partial)
        failed: InvalidUpdate | StoreError | SecureSumFailed | None = None
        seen: DealInfo | None = None
        try:
            if header.masked:
                # Once the others have acknowledged it, its site cannot make it again.
                with storage_errors(f"keeping the update of {site}"):
                    await asyncio.to_thread(sync_file, partial)
            if awaits_sum_shares(header):
                await asyncio.to_thread(require_elements, partial)
            elif header.masked and self._deals_apart(header):
                seen = await asyncio.to_thread(scan_deal_file, partial)
            elif not header.masked:
                await asyncio.to_thread(scan, incoming.layout, partial)
        except (InvalidUpdate, StoreError, SecureSumFailed) as error:  # of the disk too if the round was over meanwhile
            failed = error
        return (
            self._decide_sums(incoming, failed) if awaits_sum_shares(header) else self._decide(incoming, failed, seen)
        )

    def abandon(self, incoming: IncomingUpdate) -> None:
        """The stream broke: what was received stays for the next attempt."""
        self._close(incoming)

    def _decide(
        self,
        incoming: IncomingUpdate,
        failed: InvalidUpdate | StoreError | SecureSumFailed | None,
        seen: DealInfo | None,
    ) -> Receipt:
        # No await in here: between looking at the round and recording the update nothing can close it.
        # And a closed round stands: whoever is found out only then was late, and is not counted as exposed.
        fed, header, site = self._fed, incoming.header, incoming.site
        admitted = self._admit(site, header)
        if isinstance(admitted, Receipt):
            return admitted
        _, late = admitted
        partial = fed.inbox.partial(header.run, header.round, site, header.sha256)
        if isinstance(failed, InvalidUpdate | SecureSumFailed):
            partial.unlink(missing_ok=True)
            return self._reject(site, header, failed, late=late)
        if failed is not None:
            raise failed
        with storage_errors(f"keeping the update of {site}"):
            _name(partial, fed.inbox.update(header.run, header.round, site), durable=bool(header.masked))
        verdict = Verdict.LATE if late else Verdict.ACCEPTED
        with self._holding(header):
            refusal = self._masked(site, header, seen)
            if refusal is not None:
                return self._reject(site, header, refusal, late=refusal.reason == AbortCode.LATE)
            fed.participations.settle(header.work, site, verdict, upload=header)
        # After a crash an update may come again, when another answer of its site is awaited already.
        if not header.masked or site not in fed.secagg.current(header.work).waiting:
            fed.collector.settle(site, header.work, accepted=not late)
        fed.metrics.count_update(verdict)
        fed.metrics.count_bytes("up", header.num_bytes)
        fed.feed.publish(f"update_{verdict}", run=header.run, round=header.round, site=site, metrics=header.metrics)
        return Receipt(True)

    def _decide_sums(
        self, incoming: IncomingUpdate, failed: InvalidUpdate | StoreError | SecureSumFailed | None
    ) -> Receipt:
        """As ``_decide``, without an await; but what was decided about the site's update stays."""
        fed, header, site = self._fed, incoming.header, incoming.site
        admitted = self._admit(site, header)
        if isinstance(admitted, Receipt):
            return admitted
        partial = fed.inbox.partial(header.run, header.round, site, header.sha256)
        if isinstance(failed, StoreError):
            raise failed
        if failed is not None:
            partial.unlink(missing_ok=True)
            return Receipt(False, failed.code, str(failed))
        path, digest = fed.inbox.sums(header.run, header.round, site), bytes.fromhex(header.sha256)
        with self._holding(header), storage_errors(f"keeping the shares of {site}"):
            _name(partial, path, durable=True)
            refusal = fed.secagg.receive(
                site,
                header.work,
                header.masked,
                words_digest=digest,
                num_bytes=header.num_bytes,
                sums=open_sum_shares(path),
            )
        if refusal is not None:
            return Receipt(False, SecureSumFailed.__name__, refusal.reason)
        for answered in fed.secagg.list_answered(site, header.work):
            fed.collector.settle(answered, header.work, accepted=False)
        fed.metrics.count_bytes("up", header.num_bytes)
        return Receipt(True)

    def _deals_apart(self, header: UploadHeader) -> bool:
        return is_out_of_band(self._fed.secagg.current(header.work).descriptor)

    def _masked(self, site: str, header: UploadHeader, seen: DealInfo | None) -> SecureSumFailed | None:
        """Tell the secure sum of the words or shares that have come; why it does not take them.

        Raises:
            StoreError: they could not be read or recorded.
        """
        if not header.masked:
            return None
        sums, work = self._fed.secagg, header.work
        if seen is not None:
            refusal = sums.receive(site, work, seen.signed, boxes=seen.boxes)
        elif uses_shares(sums.current(work).state):  # the file is a message by itself
            path = self._fed.inbox.update(header.run, header.round, site)
            with storage_errors(f"reading {path}"):
                refusal = sums.receive(site, work, path.read_bytes())
        else:
            digest = bytes.fromhex(header.sha256)
            refusal = sums.receive(site, work, header.masked, words_digest=digest, num_bytes=header.num_bytes)
        return abort(refusal.code, refusal.reason, refusal.blamed) if refusal else None

    async def _open(self, site: str, header: UploadHeader) -> IncomingUpdate | Receipt:
        fed = self._fed
        key = (header.run, header.round, site)
        earlier = self._incoming.pop(key, None)
        if earlier is not None:
            earlier.replaced = True
            earlier.file.close()
        with self._holding(header):
            self._opening.pop(key, None)
            mine = self._require_room(site, header)
            # Hashing what a large update left takes seconds, in which the others are served.
            self._opening[key] = mine
            opening = asyncio.to_thread(fed.inbox.open_partial, header.run, header.round, site, header.sha256)
            failed: StoreError | None = None
            try:
                received, digest = await opening
            except StoreError as error:
                failed = error
            finally:
                newest = self._opening.get(key) is mine
                if newest:
                    del self._opening[key]
            # Meanwhile everything may have changed; from here to the end nothing can.
            if not newest:
                raise StaleRound("the upload goes on in another stream of the same site")
            admitted = self._admit(site, header)
            if isinstance(admitted, Receipt):
                return admitted
            if failed is not None:
                raise failed
            layout, _ = admitted
            path = fed.inbox.partial(header.run, header.round, site, header.sha256)
            with storage_errors(f"receiving the update of {site}"):
                file = path.open("ab", buffering=0)
        incoming = IncomingUpdate(site, header, layout, IncomingFile(file, header.num_bytes, received, digest))
        self._incoming[key] = incoming
        return incoming

    def _require_room(self, site: str, header: UploadHeader) -> _Opening:
        """What is still to come of an upload, if it fits beside what is still to come of all others."""
        partial = self._fed.inbox.partial(header.run, header.round, site, header.sha256)
        here = partial.stat().st_size if partial.exists() else 0
        coming = sum(other.file.missing_bytes for other in self._incoming.values())
        coming += sum(other.missing_bytes for other in self._opening.values())
        free = shutil.disk_usage(self._fed.inbox.folder).free
        if free - coming < header.num_bytes - here + min(DISK_RESERVE_BYTES, header.num_bytes):
            raise DiskFull(
                f"an update of {header.num_bytes} bytes does not fit into the {free} bytes left on the disk"
                + (f", of which {coming} are for others on their way" if coming else ""),
                hint="free some space; the run can then be resumed",
            )
        return _Opening(header.num_bytes - here)

    def _close(self, incoming: IncomingUpdate) -> None:
        incoming.file.close()
        key = (incoming.header.run, incoming.header.round, incoming.site)
        if self._incoming.get(key) is incoming:
            del self._incoming[key]

    def _reject(self, site: str, header: UploadHeader, error: FoedusError, *, late: bool = False) -> Receipt:
        fed = self._fed
        verdict = Verdict.LATE if late or isinstance(error, StaleRound) else Verdict.REJECTED
        fed.participations.settle(header.work, site, verdict, code=error.code, reason=str(error))
        fed.collector.settle(site, header.work, accepted=False)
        fed.metrics.count_update(verdict, error.code)
        fed.feed.publish(f"update_{verdict}", run=header.run, round=header.round, site=site, detail=str(error))
        return Receipt(False, error.code, str(error))

    def _holding(self, header: UploadHeader) -> _Holding:
        return _Holding(self._fed, header.run)


def _name(partial: Path, path: Path, *, durable: bool) -> None:
    """Give what has come its name; what a site cannot make again has it after a power cut too."""
    os.replace(partial, path)
    if durable:
        sync_folder(path.parent)


@dataclass(frozen=True, slots=True)
class _Holding:
    """Pauses the run when the server cannot store what belongs to it."""

    fed: Federation
    run: str

    def __enter__(self) -> None: ...

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, StoreError):
            self.fed.hold(self.run, str(error))
