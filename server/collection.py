"""One collection, as pure state: who was asked, who has answered, and whether it is over.

Events in (asked, progress, settled, the passing of time), a decision out; no sockets, no clock.

The collections that are open, and the waiting for them.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto

from ..core.clock import Clock
from ..protos.messages import Delivery, Evaluation, Work


class CollectionState(Enum):
    """What a collection has come to."""

    OPEN = auto()
    MET = auto()
    MISSED = auto()


@dataclass(frozen=True, slots=True)
class CollectionDecision:
    """``wait_until`` is when an open collection must be looked at again, in monotonic seconds."""

    state: CollectionState
    silent: frozenset[str]
    wait_until: float = float("inf")


@dataclass(slots=True)
class Collection:
    """Collects from a cohort until ``target`` accepted answers, or until everybody still open is silent.

    Progress is life: a site is silent once nothing of it has moved for ``deadline_seconds``, and
    whatever it says once the time is ``ends``. An ended collection is met if at least ``quorum``
    answers were accepted. It does not close before that of the site ``indispensable`` is, if there is such
    a site, and is missed once that cannot come.
    """

    target: int
    quorum: int
    deadline_seconds: float
    ends: float = float("inf")
    indispensable: str | None = None
    accepted: set[str] = field(default_factory=set)
    _last_life: dict[str, float] = field(default_factory=dict)

    def ask(self, sites: Iterable[str], now: float) -> None:
        """Sites have been asked."""
        for site in sites:
            record_activity(self._last_life, site, now)

    @property
    def open_sites(self) -> frozenset[str]:
        """Sites asked that have not settled."""
        return frozenset(self._last_life)

    def keep_alive(self, site: str, now: float) -> None:
        """Something of a site has moved."""
        if site in self._last_life:
            record_activity(self._last_life, site, now)

    def settle(self, site: str, *, accepted: bool) -> None:
        """A site's answer was accepted, or it is out of this collection."""
        self._last_life.pop(site, None)
        if accepted:
            self.accepted.add(site)

    def decide(self, now: float) -> CollectionDecision:
        """Whether the collection is over at time ``now``."""
        silent, wait_until = find_silent(self._last_life, self.deadline_seconds, self.ends, now)
        waiting = len(self._last_life) - len(silent)
        count = len(self.accepted)
        lacking = self.indispensable is not None and self.indispensable not in self.accepted
        if lacking and self.indispensable not in self._last_life.keys() - silent:
            return CollectionDecision(CollectionState.MISSED, silent)
        if (count >= self.target and not lacking) or waiting == 0:
            return CollectionDecision(CollectionState.MET if count >= self.quorum else CollectionState.MISSED, silent)
        if count + waiting < self.quorum:
            return CollectionDecision(CollectionState.MISSED, silent)
        return CollectionDecision(CollectionState.OPEN, silent, wait_until)


def record_activity(last_life: dict[str, float], site: str, now: float) -> None:
    """Something of a site has moved; who moved last comes last."""
    last_life.pop(site, None)
    last_life[site] = now


def find_silent(
    last_life: Mapping[str, float], deadline_seconds: float, ends: float, now: float
) -> tuple[frozenset[str], float]:
    """Who has been silent for too long, or until the end, and when the next one will have been.

    Nobody after that one is looked at: this is asked after every message, of a thousand sites too.
    """
    silent: set[str] = set()
    for site, life in last_life.items():
        # The very sum until which one waits: a difference might be rounded to just below the deadline.
        if now < (until := min(life + deadline_seconds, ends)):
            return frozenset(silent), until
        silent.add(site)
    return frozenset(silent), float("inf")


class GossipCollection(ABC):
    """A gossip phase, in which sites send progress reports instead of updates."""

    @abstractmethod
    def decide(self, now: float) -> CollectionDecision: ...

    @abstractmethod
    def keep_alive(self, site: str, now: float) -> None: ...

    @abstractmethod
    def settle(self, site: str, *, accepted: bool) -> None: ...

    @abstractmethod
    def record_report(self, site: str, said: Evaluation | Delivery, now: float) -> bool: ...


def _nothing() -> None: ...


class Collector:
    """Services deliver what sites send; coordinators await the decision."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._open: dict[Work, Collection | GossipCollection] = {}
        self._news: dict[Work, asyncio.Event] = {}
        self._progress: dict[str, int] = {}

    async def collect(
        self,
        work: Work,
        collection: Collection | GossipCollection,
        earlier: Iterable[Work] = (),
        turn: Callable[[], None] = _nothing,
    ) -> CollectionDecision:
        """Wait until the collection is over; answers to the ``earlier`` work count in it too.

        Whenever something is new, ``turn`` may ask others before that is decided.
        """
        works, news = {work, *earlier}, asyncio.Event()
        self._open |= dict.fromkeys(works, collection)
        self._news |= dict.fromkeys(works, news)
        try:
            while True:
                turn()
                decision = collection.decide(self._clock.monotonic())
                if decision.state is not CollectionState.OPEN:
                    return decision
                news.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(0.0, decision.wait_until - self._clock.monotonic())):
                        await news.wait()
        finally:
            for each in works:
                del self._open[each], self._news[each]

    def wake(self, work: Work) -> None:
        """Something that is no answer may matter to the collection for a piece of work."""
        if work in self._open:
            self._news[work].set()

    def record_progress(self, site: str, progress: int) -> None:
        """A site reported progress; only growth counts as life. A site that was restarted counts from 0 again."""
        grown = progress > self._progress.get(site, -1)
        self._progress[site] = progress
        if grown:
            self.keep_alive(site)

    def keep_alive(self, site: str) -> None:
        """Something of a site has moved: a sign of life in all it was asked for, since it does one thing at a time."""
        for collection in self._open.values():
            collection.keep_alive(site, self._clock.monotonic())

    def settle(self, site: str, work: Work, *, accepted: bool) -> None:
        """A site's answer is recorded; it counts or it does not."""
        if work in self._open:
            self._open[work].settle(site, accepted=accepted)
            self._news[work].set()

    def record_report(self, site: str, said: Evaluation | Delivery) -> bool:
        """What a site says while models are exchanged or made one; nothing of it is recorded before that is over.

        Returns:
            Whether it is the first time that a site has trained, or has the model of all.
        """
        exchange = self._open.get(said.work)
        if not isinstance(exchange, GossipCollection):
            return False
        self._news[said.work].set()
        return exchange.record_report(site, said, self._clock.monotonic())
