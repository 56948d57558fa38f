"""Transfer service: model downloads and update uploads.

A site gets the model of a finished run only if it has contributed an update.
"""

from __future__ import annotations

import io
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing
from functools import cache, partial
from pathlib import Path

import grpc

from ...core.lookup import resolve_name
from ...errors import AccessDenied, NotFound, ProtocolError, RunStateError
from ...protos.bounds import require_digest
from ...protos.chunks import ChunkView, decode_upload, encode_chunk
from ...protos.fields import from_pb, to_pb
from ...protos.incoming import Admit, receive_next
from ...protos.messages import Phase, Receipt, UploadHeader, Work
from ...protos.pace import ChunkSizer
from ...protos.striping import TOKEN_KEY
from ...protos.v1 import transfer_pb2
from ..coordinators.gossip.relay import Relay
from ..federation import Federation
from ..flow_control.budget import TransferBudget
from ..flow_control.transfers import UploadSource
from ..rounds.assignments import find_broadcast, find_work_needing, find_work_with_patch
from ..rounds.trial_runs import require_real
from ..rounds.uploads import UploadReceiver
from ..run_files import fetch_file, fetch_layout
from ..storage.bases import fetch_model
from ..storage.blobs import FileSlice
from ..storage.records import Run, RunState
from .access import AccessControl, Context, caller

SERVICE = transfer_pb2.DESCRIPTOR.services_by_name["Transfer"].full_name

Source = Path | FileSlice | Sequence[bytes | FileSlice]  # a sequence holds the parts of one file


class TransferService:
    """gRPC service for resumable, chunked transfers."""

    def __init__(self, fed: Federation, intake: UploadReceiver, relay: Relay, access: AccessControl) -> None:
        self._fed = fed
        self._access = access
        self._intake = intake
        self._relay = relay

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service with a gRPC server. Downloads yield pre-serialised chunks."""
        handlers = {
            "Download": grpc.unary_stream_rpc_method_handler(
                self.Download, transfer_pb2.DownloadRequest.FromString, bytes
            ),
            "FindResult": grpc.unary_unary_rpc_method_handler(
                self.FindResult, transfer_pb2.ResultRequest.FromString, transfer_pb2.Result.SerializeToString
            ),
            "Upload": grpc.stream_stream_rpc_method_handler(
                self.Upload, decode_upload, transfer_pb2.UploadReply.SerializeToString
            ),
            "UploadStripe": grpc.stream_stream_rpc_method_handler(
                self.UploadStripe, decode_upload, transfer_pb2.StripeAdmitted.SerializeToString
            ),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))

    async def Download(self, request: transfer_pb2.DownloadRequest, context: Context) -> AsyncIterator[bytes]:
        """Stream a model or base that the site's work needs, a peer message, uploads or a run's result."""
        sha256, who = require_digest(request.sha256, "sha256"), caller.get()
        site = who.name
        result = await open_result(self._fed, site, request.run, sha256) if request.run else None
        source, work = result or self._find_source(site, sha256)
        if isinstance(source, Path | FileSlice):
            await fetch_file(self._fed, source if isinstance(source, Path) else source.path)
        for offset, data in read_chunks(self._fed.transfers.budget, source, request.offset):
            self._fed.registry.authorise(who.identity, who.key_sha256)  # the caller may be revoked mid-stream
            yield encode_chunk(offset, data)
            self._fed.metrics.count_bytes("down", len(data))
            self._fed.activity.count_download(site, work, len(data))
            self._fed.collector.keep_alive(site)

    async def FindResult(self, request: transfer_pb2.ResultRequest, context: Context) -> transfer_pb2.Result:
        """Name the model of a finished run to which the site contributed."""
        return describe_result(self._fed, caller.get().name, request)

    async def Upload(
        self, request_iterator: AsyncIterator[ChunkView | transfer_pb2.UploadMessage], context: Context
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """Receive an update. The stream carries a header, a resume offset, chunks and a receipt, in that order."""
        site = caller.get().name
        first = await receive_next(request_iterator)
        if first is None or isinstance(first, ChunkView) or not first.HasField("header"):
            raise ProtocolError("an upload must begin with its header")
        header = from_pb(UploadHeader, first.header)
        work = Work(header.run, header.round, Phase.TRAIN)
        if first.split_link:  # the update counts for the data site
            site = self._fed.open_split_relay().find_uploader(site, first.split_link, work)
        await fetch_layout(self._fed, site, work)
        upload = await self._intake.begin(site, header)
        if isinstance(upload, Receipt):
            yield transfer_pb2.UploadReply(receipt=to_pb(upload))
            return
        try:
            admit = bind_admission(self._fed, context, site)
            async with admit(request_iterator, upload.file.received, upload.file.missing_bytes) as chunks:
                with self._fed.links.measure_upload(caller.get().name) as count:
                    yield transfer_pb2.UploadReply(resume_offset=upload.file.received)
                    async for chunk in chunks:
                        count(len(chunk.data))
                        self._intake.write(upload, chunk.offset, chunk.data)
                        self._fed.activity.count_upload(caller.get().name, work, len(chunk.data))
                receipt = await self._intake.finish(upload)  # the last chunk and the scan need memory too
        finally:
            self._intake.abandon(upload)
        yield transfer_pb2.UploadReply(receipt=to_pb(receipt))

    async def UploadStripe(
        self, request_iterator: AsyncIterator[ChunkView | transfer_pb2.UploadMessage], context: Context
    ) -> AsyncIterator[transfer_pb2.StripeAdmitted]:
        """Receive some of the chunks of one of the caller's uploads. A stripe that is used is not rate-limited."""
        refund = cache(partial(self._access.grant, caller.get(), 1))
        async with aclosing(self._fed.transfers.serve_stripe(read_source(context), request_iterator, refund)) as steps:
            async for _ in steps:
                yield transfer_pb2.StripeAdmitted()

    def _find_source(self, site: str, sha256: str) -> tuple[Source, Work]:
        fed = self._fed
        if found := fed.committee_relay.find_upload(site, sha256):
            return found
        if path := self._relay.find_file(site, sha256):
            return path, self._relay.get_work(sha256)
        if work := find_work_needing(fed, site, sha256) or find_work_with_patch(fed, site, sha256):
            return fed.blobs.locate(sha256), work
        for link in fed.split_relay.list_links(site) if fed.split_relay else ():
            if find_work_needing(fed, link.site, sha256, link.work):
                return fed.blobs.locate(sha256), link.work
        if broadcast := find_broadcast(fed, site, sha256):
            return broadcast[0].broadcast, broadcast[1]
        raise AccessDenied(f"download refused: no open assignment of {site!r} uses model {sha256[:12]}…")


def read_source(context: Context) -> UploadSource:
    """Return the caller of an upload or stripe, and the token in the call's metadata."""
    tokens = (str(value) for key, value in context.invocation_metadata() or () if key == TOKEN_KEY)
    return UploadSource(caller.get().identity, next(tokens, ""))


def bind_admission(fed: Federation, context: Context, site: str | None = None) -> Admit:
    """Return the admission of a call's upload. Its wait counts as progress of ``site``, by default the caller."""
    keep_alive = partial(fed.collector.keep_alive, site or caller.get().name)
    return partial(fed.transfers.admit, read_source(context), keep_alive)


def read_chunks(budget: TransferBudget, source: Source, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, bytes) from a file, a slice or parts. Raise ProtocolError if ``offset`` is past the end."""
    with budget.count_download():
        yield from _read_parts(source, offset, ChunkSizer(max_bytes=budget.limit_download_chunk))


def _read_parts(source: Source, offset: int, pace: ChunkSizer) -> Iterator[tuple[int, bytes]]:
    if isinstance(source, Path):
        source = FileSlice(source, 0, source.stat().st_size)
    parts = [source] if isinstance(source, FileSlice) else source
    sizes = [len(part) if isinstance(part, bytes) else part.num_bytes for part in parts]
    if offset > sum(sizes):
        raise ProtocolError(f"the download offset {offset} is beyond the end of the file ({sum(sizes)} bytes)")
    end = 0
    for part, size in zip(parts, sizes, strict=True):
        start, end = end, end + size
        if offset >= end:
            continue
        with io.BytesIO(part) if isinstance(part, bytes) else part.path.open("rb") as file:
            file.seek(offset - start + (0 if isinstance(part, bytes) else part.offset))
            while data := file.read(min(pace.next_bytes(), end - offset)):
                yield offset, data
                offset += len(data)
        if offset < end:
            return  # the file is truncated, which the receiver detects


def describe_result(fed: Federation, site: str, request: transfer_pb2.ResultRequest) -> transfer_pb2.Result:
    """Name a model of a run, by default the one that the verdict of the site's latest finished run judged.

    Raises:
        NotFound: The site contributed to no such run, or it has no such model.
        RunStateError: The run has not finished.
    """
    run = _find_run(fed, site, request.run)
    best = request.best or (not request.last and fed.prefers_best(run.id))
    sha256 = run.best_sha256 if best else (fed.rounds.last_model(run.id) or (0, ""))[1]
    if not sha256:
        raise NotFound(f"run {run.id} has no {'best' if best else 'trained'} model")
    return transfer_pb2.Result(run=run.id, name=run.name, sha256=sha256, num_bytes=fed.blobs.measure(sha256), best=best)


async def open_result(fed: Federation, site: str, prefix: str, sha256: str) -> tuple[Path, Work]:
    """Locate the file of a run's result, which is audited, or of a part of its base, and the run's last round.

    Raises:
        NotFound, RunStateError: As ``describe_result``; also if the server does not hold that part of the base.
        AccessDenied: The file belongs to neither.
    """
    run = _find_run(fed, site, prefix)
    number, last = fed.rounds.last_model(run.id) or (0, "")
    work = Work(run.id, number, Phase.TRAIN)
    if sha256 in (last, run.best_sha256):
        fed.runs.record_download(run.id, site, sha256)
        return fed.blobs.locate(sha256), work
    if run.plan.mode.hides_model:  # an encrypted model is an offset from the initial one, which has the base
        last = run.initial_sha256
        if sha256 == last:
            return fed.blobs.locate(sha256), work
    with fed.blobs.pin() as pins:
        await fetch_model(pins, last)
        base = fed.model_file(last).base if last else None
    if base is None or not (sha256 == base.sha256 or sha256 in base.digests.values()):
        raise AccessDenied(f"download refused: {sha256[:12]}… is not part of the result of run {run.id}")
    return fed.blobs.locate(sha256), work


def _find_run(fed: Federation, site: str, prefix: str) -> Run:
    """Look among the site's own runs only, so that an error reveals nothing about the others."""
    if prefix:
        runs = [run for run in fed.runs.all() if run.id.startswith(prefix) or run.name == prefix]
    else:
        runs = [run for run in fed.runs.all([RunState.FINISHED]) if run.plan.gossip is None and not run.plan.trial]
    runs = [run for run in runs if fed.participations.has_contributed(run.id, site)]
    id = resolve_name(prefix, {run.id: run.name for run in runs})
    runs = [run for run in runs if run.id.startswith(id)]
    if not runs or (prefix and len(runs) > 1):
        which = f"{len(runs)} runs with the name or ID {prefix!r:.80}, expected one" if prefix else "no finished run"
        raise NotFound(f"site {site} has contributed an update to {which}", hint="ask the researcher for the run's ID")
    run = runs[-1]
    require_real(run)
    if run.plan.gossip is not None:
        raise NotFound(f"the models of gossip run {run.id} are stored only at its sites, and this site has none")
    if run.state is not RunState.FINISHED:
        raise RunStateError(f"run {run.id} is {run.state}, and sites get only the model of a finished run")
    return run
