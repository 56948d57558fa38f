"""Model bytes down, update bytes up, both resumable; one attempt each, the caller tries again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path

import grpc

from ...core.files import hash_file, sha256_file, storage_errors
from ...errors import ConnectionFailed, CorruptTransfer, FoedusError, InvalidUpdate, PeerUntrusted, ProtocolError
from ...protos.chunks import decode_chunk, encode_upload_chunk, serialise_upload
from ...protos.messages import Receipt
from ...protos.pace import ChunkSizer
from ...protos.v1 import peers_pb2, transfer_pb2
from ...protos.wire import receipt_from_pb, upload_header_to_pb
from .payload import UploadPayload
from .rpc import translate_rpc_errors

MODELS_KEPT = 3
DOWNLOAD = "/foedus.v1.Transfer/Download"
UPLOAD = "/foedus.v1.Transfer/Upload"

Connect = Callable[[], grpc.aio.Channel]
ProgressCallback = Callable[[int], None]
ChunkReader = Callable[[int, Callable[[], int]], Iterable[bytes | memoryview]]


async def download(
    connect: Connect, folder: Path, sha256: str, num_bytes: int, moved: ProgressCallback, kept: int | None = MODELS_KEPT
) -> Path:
    """The model file with this digest, fetched unless it is here; continues a broken download.

    Args:
        connect: the channel of the moment. It is asked for when the call begins and not before: what
            is here already may take long to hash, and a renewed certificate closes a channel that
            carries no call.
        folder: where models are kept, by digest.
        sha256: hex digest of the model file.
        num_bytes: its size.
        moved: told of each number of bytes that arrived.
        kept: so many files stay there, the newest; None for all.

    Raises:
        CorruptTransfer: what came does not have the digest; it is removed.
        StoreError: it cannot be kept.
        FoedusError: what the server or the connection said.
    """
    path, partial = folder / sha256, folder / f"{sha256}.part"
    # A file that a power cut damaged is fetched again.
    if path.is_file() and await asyncio.to_thread(sha256_file, path) == sha256:
        path.touch()
        return path
    with storage_errors(f"receiving model {sha256[:12]}…"), partial.open("ab") as file:
        received, digest = await asyncio.to_thread(hash_file, partial)
        with translate_rpc_errors():
            receive = connect().unary_stream(DOWNLOAD, transfer_pb2.DownloadRequest.SerializeToString, decode_chunk)
            async for chunk in receive(transfer_pb2.DownloadRequest(sha256=sha256, offset=received)):
                if chunk.offset != received or received + len(chunk.data) > num_bytes:
                    raise ProtocolError(f"a chunk at byte {chunk.offset} does not fit the model's {num_bytes} bytes")
                file.write(chunk.data)
                digest.update(chunk.data)
                received += len(chunk.data)
                moved(len(chunk.data))
    if received != num_bytes or digest.hexdigest() != sha256:
        partial.unlink(missing_ok=True)
        raise CorruptTransfer(f"the model received does not have the digest {sha256[:12]}…")
    with storage_errors(f"keeping {path}"):  # its folder may have gone meanwhile, with the round for which it came
        partial.replace(path)
    if kept is not None:
        _forget_older(folder, kept)
    return path


async def upload(connect: Connect, parcel: UploadPayload, moved: ProgressCallback) -> Receipt:
    """Send an update from where the server has it; its receipt.

    Raises:
        InvalidUpdate: the parcel's file cannot be read.
        FoedusError: what the server or the connection said; the parcel can be sent again.
    """
    header = transfer_pb2.UploadMessage(header=upload_header_to_pb(parcel.header))
    return await send(connect, UPLOAD, header, parcel.header.num_bytes, parcel.read_chunks, moved)


async def send(
    connect: Connect,
    method: str,
    header: transfer_pb2.UploadMessage | peers_pb2.ParcelMessage,
    num_bytes: int,
    pieces: ChunkReader,
    moved: ProgressCallback,
) -> Receipt:
    """Send a header, and then a file from where the other side has it; what that says of the whole.

    Args:
        connect: the channel of the moment.
        method: which call takes it.
        header: what the file is.
        num_bytes: how long it is.
        pieces: reads it from a byte on, in pieces of as many bytes as it is told before each.
        moved: told of each number of bytes that left.

    Raises:
        InvalidUpdate: the file cannot be read.
        FoedusError: what the other side or the connection said; it can be sent again.
    """
    resume: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    unreadable: OSError | None = None

    async def messages() -> AsyncIterator[transfer_pb2.UploadMessage | peers_pb2.ParcelMessage | bytes]:
        nonlocal unreadable
        yield header
        offset, pace = await resume, ChunkSizer()
        try:
            for data in pieces(offset, pace.next_bytes):
                yield encode_upload_chunk(offset, data)
                offset += len(data)
                moved(len(data))
        except OSError as error:
            # gRPC would only break the call off, which looks like a lost connection.
            unreadable = error
            raise

    call = connect().stream_stream(method, serialise_upload, transfer_pb2.UploadReply.FromString)(messages())
    try:
        with translate_rpc_errors():
            async for reply in call:
                if reply.WhichOneof("body") == "receipt":
                    return receipt_from_pb(reply.receipt)
                if resume.done() or reply.resume_offset > num_bytes:
                    raise ProtocolError(f"the other side wants to resume at byte {reply.resume_offset}")
                resume.set_result(reply.resume_offset)
        raise CorruptTransfer("the other side ended the upload without a receipt")
    except ConnectionFailed:
        if unreadable is None:
            raise
        raise InvalidUpdate(f"the file kept for sending cannot be read: {unreadable}") from unreadable
    finally:
        resume.cancel()
        call.cancel()


def is_retryable(error: FoedusError) -> bool:
    """Whether the same call may succeed later.

    A peer that is not trusted counts: a proxy may answer with its own certificate while the server restarts.
    """
    return isinstance(error, PeerUntrusted) or error.grpc_status in (
        "UNAVAILABLE",
        "RESOURCE_EXHAUSTED",
        "DATA_LOSS",
        "INTERNAL",
    )


def _forget_older(folder: Path, kept: int) -> None:
    files = sorted((p for p in folder.iterdir() if p.is_file()), key=lambda p: p.stat().st_mtime, reverse=True)
    for path in files[kept:]:
        path.unlink(missing_ok=True)
