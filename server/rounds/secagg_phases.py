"""The phases of a secure sum, one after the other, whatever is summed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

from ...protos.messages import SecureMessage, Work
from ..collection import Collection
from ..federation import Federation
from ..secagg.sessions import SecAggSession
from ..storage.records import Verdict


class Participant(Protocol):
    """A site's part in the work."""

    @property
    def site(self) -> str: ...

    @property
    def verdict(self) -> Verdict: ...


async def run_phases(
    fed: Federation,
    work: Work,
    let_go: Callable[[SecAggSession], None],
    answers: Callable[[SecAggSession], Awaitable[object]],
) -> SecAggSession:
    """Lead an open session until its last phase is over: then the sum can be opened, if enough has been said.

    Args:
        fed: the server's state.
        work: what the session is for.
        let_go: tells the sites that it goes on without.
        answers: waits until all that are asked have answered, or the phase's time is over.

    Raises:
        SecureSumFailed: this attempt is over, and nothing was revealed.
        StoreError: something could not be recorded, and has no effect.
    """
    while True:
        session = fed.secagg.current(work)
        let_go(session)
        for id in session.state.waiting:
            fed.sessions.send(session.names[id], SecureMessage(work, session.outgoing[id]))
        await answers(session)
        session = fed.secagg.current(work)  # another, if what was heard meanwhile could not be recorded
        if session.state.revealing:
            return session
        fed.secagg.close(work)


async def collect_phase(
    fed: Federation,
    work: Work,
    session: SecAggSession,
    asked: Iterable[Participant],
    *,
    silence_seconds: float,
    seconds: float,
    enough: int | None = None,
) -> None:
    """Wait until everybody who is still in it has answered, or the phase's time is over.

    Args:
        fed: the server's state.
        work: what the session is for.
        session: as it is.
        asked: who was asked to do the work, and what became of each.
        silence_seconds: for so long nothing of a site need move.
        seconds: for so long the phase may last.
        enough: so many masked updates end it early; None where everybody's answer is waited for.
    """
    now = fed.clock.monotonic()
    collection = Collection(enough or len(session.descriptor.participants), 0, silence_seconds, now + seconds)
    if enough:
        collection.accepted.update(session.masked)
    taking_part = {one.site for one in asked if one.verdict in (Verdict.ASKED, Verdict.ACCEPTED)}
    collection.ask(session.waiting & taking_part & fed.registry.active_sites(), now)
    await fed.collector.collect(work, collection)
