"""The phase loop of a secure aggregation session, shared by training, evaluation and analytics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

from ....protos.messages import SecureMessage, Work
from ...collection import Collection, CollectionDecision, StragglerLimit
from ...federation import Federation
from ...secagg_state.sessions import SecAggSession
from ...storage.records import Verdict


class Participant(Protocol):
    """A site and its participation status."""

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
    """Run an open session to the end of its unmasking phase.

    Args:
        let_go: Notifies the sites that have dropped out. Called before each phase.
        answers: Waits until all sites have responded or the phase times out.

    Raises:
        SecureSumFailed: The attempt failed before anything was revealed.
        StoreError: A step could not be stored and has no effect.
    """
    while True:
        session = fed.secagg.current(work)
        let_go(session)
        for id in session.state.waiting:
            fed.sessions.send(session.names[id], SecureMessage(work, session.outgoing[id]))
        await answers(session)
        session = fed.secagg.current(work)  # the session is rebuilt if a message could not be stored
        if session.state.revealing:
            return session
        fed.secagg.close(work)


async def collect_phase(
    fed: Federation,
    work: Work,
    session: SecAggSession,
    asked: Sequence[Participant],
    *,
    silence_seconds: float,
    seconds: float,
    enough: int | None = None,
    required: int = 0,
    limits: Iterable[StragglerLimit] = (),
    waits_for_queue: bool = False,
) -> CollectionDecision:
    """Wait until all remaining participants have responded or the phase times out.

    Args:
        asked: The assigned sites and their statuses.
        silence_seconds: The time a site may go without progress.
        seconds: The time limit of the phase.
        enough: The number of trained or masked updates that ends the phase early, or None to wait for all sites.
        required: The phase ends early, with its quorum missed, once this many responses can no longer arrive.
        limits: Straggler limits.
        waits_for_queue: A site may need its cluster to respond.
    """
    now = fed.clock.monotonic()
    collection = Collection(enough or len(session.descriptor.participants), required, silence_seconds, now + seconds)
    collection.limits.extend(limits)

    absent = {one.site for one in asked if one.verdict is Verdict.ABSENT}  # a ready site may since have been removed

    def count_responses() -> None:
        current = fed.secagg.find(work) or session
        collection.accepted = {*current.masked, *current.trained - absent} if enough else list_responders(current)

    taking_part = {one.site for one in asked if one.verdict in (Verdict.ASKED, Verdict.ACCEPTED)}
    collection.ask(session.waiting & taking_part & fed.registry.active_sites(), now)
    return await fed.collector.collect(work, collection, turn=count_responses, waits_for_queue=waits_for_queue)


def list_responders(session: SecAggSession) -> set[str]:
    """Return the remaining participants that have responded in the current phase."""
    return {session.names[id] for id in session.outgoing} - session.waiting
