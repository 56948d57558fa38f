"""One enrolled test site that calls the benchmark's loopback server as fast as it can, until its input closes.

    python flooder.py KIND PORT HOME

It prints a line when it begins, and the number of its attempts when it ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
from foedus import __version__
from foedus.client_sdk.storage.home import SiteHome
from foedus.protos.messages import Heartbeat, Hello, StudyReview, TaskOffer
from foedus.protos.objections import hash_review
from foedus.protos.v1 import common_pb2, session_pb2, session_pb2_grpc, transfer_pb2, transfer_pb2_grpc
from foedus.protos.wire import site_message_to_pb

TASK = "flood"  # only this site offers it, so its own run gives it a model to download and an update to upload
VALUES = 1 << 20


class Flooder:
    """Each method makes one attempt, which ``flood`` repeats in many tasks at once."""

    def __init__(self, port: int, home: SiteHome) -> None:
        self.address, self.credentials = f"127.0.0.1:{port}", home.credentials()
        self.channel = self.credentials.channel(self.address)
        self.transfer = transfer_pb2_grpc.TransferStub(self.channel)
        self.hello = site_message_to_pb(Hello(__version__, (TaskOffer(TASK, "0" * 64),), time.time()))
        self.assignment = session_pb2.Assignment()
        self.attempts = 0

    async def messages(self) -> None:
        heartbeat = site_message_to_pb(Heartbeat(None, 0))

        async def send() -> AsyncIterator[session_pb2.SiteMessage]:
            yield self.hello
            while True:
                self.attempts += 1
                yield heartbeat

        async for _ in session_pb2_grpc.SessionStub(self.channel).Open(send()):
            pass

    async def calls(self) -> None:
        await self.transfer.FindResult(transfer_pb2.ResultRequest(run=self.assignment.work.run))

    async def downloads(self) -> None:
        async for _ in self.transfer.Download(transfer_pb2.DownloadRequest(sha256=self.assignment.model_sha256)):
            pass

    async def uploads(self) -> None:
        """Upload one byte per chunk."""
        assigned, call = self.assignment, self.transfer.Upload()
        header = transfer_pb2.UploadHeader(
            run=assigned.work.run,
            round=assigned.work.round,
            model_sha256=assigned.model_sha256,
            layout_sha256=assigned.layout_sha256,
            num_bytes=4 * VALUES,
            sha256="0" * 64,
            num_examples=1,
            num_steps=1,
        )
        await call.write(transfer_pb2.UploadMessage(header=header))
        for offset in itertools.count((await call.read()).resume_offset):
            self.attempts += 1
            await call.write(transfer_pb2.UploadMessage(chunk=common_pb2.Chunk(offset=offset, data=b"\0")))

    async def reconnects(self) -> None:
        async with self.credentials.channel(self.address) as channel:
            call = session_pb2_grpc.SessionStub(channel).Open()
            await call.write(self.hello)
            await call.read()

    async def flood(self, kind: str) -> None:
        session = session_pb2_grpc.SessionStub(self.channel).Open(wait_for_ready=True)
        await session.write(self.hello)
        while not self.assignment.model_sha256:
            first = await session.read()
            for message in (first, *first.following):
                if (asked := message.study_proposal).asks_review:
                    review = StudyReview(asked.run, hash_review(asked.request_json, asked.num_sites))
                    await session.write(site_message_to_pb(review))
                self.assignment.MergeFrom(message.assignment)
        print(flush=True)

        async def repeat() -> None:
            while True:
                self.attempts += 1
                with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
                    await getattr(self, kind)()

        await asyncio.gather(*(repeat() for _ in range(CONCURRENCY[kind])))


CONCURRENCY = {"messages": 1, "calls": 500, "downloads": 50, "uploads": 1, "reconnects": 20}


async def main(kind: str, port: int, home: Path) -> None:
    flooder = Flooder(port, SiteHome(home))

    def exit_with_parent() -> None:
        os.read(0, 1)
        with contextlib.suppress(BrokenPipeError):
            print(flooder.attempts, flush=True)
        os._exit(0)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    await flooder.flood(kind)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])))
