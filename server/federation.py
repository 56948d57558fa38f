"""Everything the server's parts share: built once at start, passed to whoever needs it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from ..aggregators.compute.workers import Threads, Workers
from ..core.clock import Clock
from ..layout import Layout
from ..modelfile import ModelFile
from .collection import Collector
from .config import ServerConfig
from .monitoring.events import EventFeed
from .monitoring.metrics import Metrics
from .secagg.sessions import SecAggSessions
from .sessions import Sessions
from .storage.blobs import Blobs, Inbox
from .storage.gossip import GossipRecords
from .storage.participations import ParticipationRecords
from .storage.queries import QueryRecords
from .storage.registry import Registry
from .storage.rosters import Rosters
from .storage.rounds import RoundRecords
from .storage.runs import RunRecords


def _nothing_to_hold(_run: str, _reason: str) -> None: ...


@dataclass(slots=True, kw_only=True)
class Federation:
    """The server's state: what is recorded (runs, rounds, participations, gossip, queries, registry, blobs,
    inbox) and what is live.

    ``workers`` compute the blocks of an aggregation.

    ``hold`` pauses a run because the server itself cannot go on with it (a full disk). ``held`` are
    the runs, with the reason, for which not even that could be recorded; a restart takes them up.

    ``started`` is when the server did, in monotonic seconds.
    """

    config: ServerConfig
    clock: Clock
    runs: RunRecords
    rounds: RoundRecords
    participations: ParticipationRecords
    gossip: GossipRecords
    queries: QueryRecords
    registry: Registry
    rosters: Rosters
    blobs: Blobs
    inbox: Inbox
    sessions: Sessions
    collector: Collector
    feed: EventFeed
    metrics: Metrics
    secagg: SecAggSessions
    workers: Workers = field(default_factory=Threads)
    hold: Callable[[str, str], None] = field(default=_nothing_to_hold)
    held: dict[str, str] = field(default_factory=dict)
    started: float = field(init=False)

    def __post_init__(self) -> None:
        self.started = self.clock.monotonic()

    def layout(self, model_sha256: str) -> Layout:
        """The layout of a stored model."""
        return _layout(self.blobs.path(model_sha256))

    def available(self, task: str, *, peers: bool = False) -> list[str]:
        """Sites that are connected and offer a task; of ``peers`` those that exchange models with other sites."""
        return self.sessions.list_offering(task, peers=peers)


@lru_cache(maxsize=64)
def _layout(path: Path) -> Layout:
    return ModelFile.open(path).layout
