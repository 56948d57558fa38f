"""The server as a committee member. It reads the uploads in place and uses the relay's pipes directly."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from ....errors import FoedusError
from ....privacy.committee.member.channel import MemberChannel
from ....privacy.committee.member.links import Link
from ....privacy.committee.member.locks import StageLocks
from ....privacy.committee.member.runtime import PROGRESS_SECONDS, Membership, compute
from ...federation import Federation
from .relay import MemberState, RunningJob


async def serve_as_member(fed: Federation, running: RunningJob, state: MemberState, silence_seconds: float) -> None:
    """Serve in a job until cancelled. A failure is recorded in the job."""
    job, identity = running.job, fed.identity
    channel = MemberChannel(state.position, silence_seconds, large_frames=running.job.is_checked)
    channel.awaits_start = True
    started = asyncio.Event()

    async def connect(peer: int) -> Link:
        return running.claim_link(state, peer)

    async def follow_events() -> None:
        while (event := await state.events.get()) is not None:
            if event.start:
                channel.start()
                started.set()
            else:
                channel.lose(event.lost)

    async def report_progress() -> None:
        while True:
            state.progress = channel.progress
            await asyncio.sleep(PROGRESS_SECONDS)

    helpers: list[asyncio.Task[None]] = []
    try:
        private_key = identity.private_key(job.records[state.position].exchange_key)
        locks = StageLocks(identity.home.committee_locks, _build_lock_recorder(fed))
        member = Membership(job, state.position, identity.signer, private_key, locks, running.uploads, state.output)
        running.mark_prepared(state)
        helpers += map(asyncio.create_task, (follow_events(), report_progress()))
        if not job.resumes_links:
            await started.wait()
        async with compute(member, channel, connect) as report:
            await started.wait()
            running.accept_report(state, report)
            await asyncio.Event().wait()
    except FoedusError as error:
        running.mark_failed(state, error)
    finally:
        for helper in helpers:
            helper.cancel()


def _build_lock_recorder(fed: Federation) -> Callable[[Path], None] | None:
    """Return a function by which the member's thread commits a lock file to the database, if the home is a cache.

    A server that has lost its database fails here, before it reveals anything.
    """
    files, loop = fed.inbox.files, asyncio.get_running_loop()

    async def record(path: Path) -> None:
        files.save_small(path)
        await fed.runs.store.flush()

    return (lambda path: asyncio.run_coroutine_threadsafe(record(path), loop).result()) if files.is_cache else None
