"""Committee rounds with each member in its own process, over encrypted links on local sockets.

Shape suffixes: N sites, D values.
"""

from __future__ import annotations

import asyncio
import io
import os
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import ConnectionFailed
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.member.channel import MemberChannel
from foedus.privacy.committee.member.locks import StageLocks
from foedus.privacy.committee.member.runtime import Membership, compute
from foedus.privacy.committee.protocol.descriptor import RoundDescriptor, Stage
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.privacy.committee.protocol.output import combine_ranges, combine_update
from foedus.privacy.committee.protocol.report import MemberReport
from foedus.privacy.secrets import Secret
from foedus.tests.support.local_committee import LocalCommittee, create_layout

from .rounds import status_mb

SILENCE_SECONDS = 300


@dataclass(frozen=True)
class MemberCost:
    """One member's part in one job. ``peak_mb`` is the peak resident memory of its process so far."""

    report: bytes
    cpu_seconds: float
    wall_seconds: float
    sent_bytes: int
    peak_mb: float


@dataclass(frozen=True)
class RoundCost:
    """Both stages of a round: the result, the size of a site's uploads, and the largest costs of any member."""

    update_D: npt.NDArray[np.float32]
    upload_bytes: int
    cpu_seconds: float
    wall_seconds: float
    sent_bytes: int
    peak_mb: float


def run_round(
    pools: Sequence[ProcessPoolExecutor], plan: AggregatorPlan, updates_ND: npt.NDArray[np.float32], delay: float = 0
) -> RoundCost:
    """Run a round on four one-process pools. Every frame between two members is delayed by ``delay`` seconds."""
    federation, layout = LocalCommittee(len(updates_ND)), create_layout([updates_ND.shape[1]])
    stages: list[list[MemberCost]] = []
    upload_bytes = 0
    with tempfile.TemporaryDirectory(prefix="foedus-committee-") as name:
        folder = Path(name)

        def run_stage(descriptor: RoundDescriptor) -> tuple[CommitteeJob, dict[int, MemberReport]]:
            nonlocal upload_bytes
            headers = [federation.upload(descriptor, site, update_D) for site, update_D in enumerate(updates_ND)]
            upload_bytes += len(headers[0].to_bytes()) + len(federation.uploads[headers[0].sha256])
            for header in headers:
                (folder / header.sha256.hex()).write_bytes(federation.uploads.pop(header.sha256))
            job = federation.create_job(descriptor, headers)
            stages.append(_run_job(pools, federation, job, folder, delay))
            return job, {position: MemberReport.from_bytes(cost.report) for position, cost in enumerate(stages[-1])}

        def open_output(position: int) -> io.BufferedReader:
            return (folder / f"output-{position}").open("rb")

        job, reports = run_stage(federation.describe(plan, layout))
        exponents = combine_ranges(job, reports, open_output).exponents
        job, reports = run_stage(replace(job.descriptor, stage=Stage.UPDATE, exponents=exponents))
        combine_update(job, reports, open_output, layout, out := io.BytesIO())
    members = list(zip(*stages, strict=True))
    return RoundCost(
        update_D=np.frombuffer(out.getvalue(), "<f4"),
        upload_bytes=upload_bytes,
        cpu_seconds=max(sum(cost.cpu_seconds for cost in costs) for costs in members),
        wall_seconds=max(sum(cost.wall_seconds for cost in costs) for costs in members),
        sent_bytes=max(sum(cost.sent_bytes for cost in costs) for costs in members),
        peak_mb=max(cost.peak_mb for cost in stages[-1]),
    )


def _run_job(
    pools: Sequence[ProcessPoolExecutor], federation: LocalCommittee, job: CommitteeJob, folder: Path, delay: float
) -> list[MemberCost]:
    sockets: list[dict[int, socket.socket]] = [{} for _ in pools]
    with ExitStack() as stack:
        for g, h in combinations(range(len(pools)), 2):
            sockets[g][h], sockets[h][g] = map(stack.enter_context, socket.socketpair())
        futures = []
        for position, pool in enumerate(pools):
            keys = federation.signers[position].private_bytes_raw(), federation.private_keys[position].reveal_bytes()
            futures.append(pool.submit(_serve, job.to_bytes(), position, keys, folder, sockets[position], delay))
        return [future.result() for future in futures]


def _serve(
    encoded: bytes,
    position: int,
    keys: tuple[bytes, bytes],
    folder: Path,
    sockets: Mapping[int, socket.socket],
    delay: float,
) -> MemberCost:
    cpu, wall = time.process_time(), time.perf_counter()
    job = CommitteeJob.from_bytes(encoded)
    member = Membership(
        job=job,
        position=position,
        signer=Ed25519PrivateKey.from_private_bytes(keys[0]),
        private_key=Secret(keys[1]),
        locks=StageLocks(folder / f"locks-{position}"),
        uploads={header.sha256.hex(): folder / header.sha256.hex() for header in job.headers},
        output=folder / f"output-{position}",
    )

    async def run() -> tuple[MemberReport, int]:
        links = {peer: _SocketLink(connection, delay) for peer, connection in sockets.items()}
        async with compute(member, MemberChannel(position, SILENCE_SECONDS), lambda peer: links[peer].open()) as report:
            await asyncio.gather(*(link.finish() for link in links.values()))
        return report, sum(link.sent_bytes for link in links.values())

    report, sent_bytes = asyncio.run(run())
    cpu, wall = time.process_time() - cpu, time.perf_counter() - wall
    return MemberCost(report.to_bytes(), cpu, wall, sent_bytes, status_mb(os.getpid(), "VmHWM") or 0)


class _SocketLink:
    """A ``Link`` with a fixed latency and no bandwidth limit. A frame of length 0 says that a member has finished."""

    def __init__(self, connection: socket.socket, delay: float) -> None:
        self.sent_bytes = 0
        self._socket, self._delay = connection, delay
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
        self._arrived: asyncio.Queue[tuple[float, bytearray | None]] = asyncio.Queue()
        self._finished, self._sending = asyncio.Event(), asyncio.Lock()
        self._reading = asyncio.create_task(self._read())

    async def open(self) -> _SocketLink:
        return self

    async def send(self, frame: bytes) -> None:
        self.sent_bytes += len(frame)
        async with self._sending:
            with suppress(ConnectionError):
                for data in (len(frame).to_bytes(4), frame):
                    await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def receive(self) -> bytes:
        due, frame = await self._arrived.get()
        if frame is None:
            raise ConnectionFailed("the link was closed")
        if due > time.monotonic():
            await asyncio.sleep(due - time.monotonic())
        return bytes(frame)

    async def finish(self) -> None:
        """Wait until the peer has finished too, and so needs nothing more from this member."""
        await self.send(b"")
        await self._finished.wait()

    def close(self) -> None:
        self._reading.cancel()
        self._reading.add_done_callback(lambda _: self._socket.close())

    async def _read(self) -> None:
        with suppress(ConnectionError):
            while True:
                if frame := await self._read_exactly(int.from_bytes(await self._read_exactly(4))):
                    self._arrived.put_nowait((time.monotonic() + self._delay, frame))
                else:
                    self._finished.set()
        self._finished.set()
        self._arrived.put_nowait((0, None))

    async def _read_exactly(self, size: int) -> bytearray:
        rest = memoryview(data := bytearray(size))
        while rest:
            if not (count := await asyncio.get_running_loop().sock_recv_into(self._socket, rest)):
                raise ConnectionResetError
            rest = rest[count:]
        return data
