"""Collection of site responses for one phase of a round.

``Collection`` is a pure state machine that applies the quorum and the deadlines. ``Collector`` routes incoming messages
to the open collections and lets coordinators await the result.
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
    """State of a collection: still open, or closed with its quorum met or missed."""

    OPEN = auto()
    MET = auto()
    MISSED = auto()


@dataclass(frozen=True, slots=True)
class CollectionDecision:
    """A collection's state, the sites that timed out, and the next deadline in monotonic seconds."""

    state: CollectionState
    silent: frozenset[str]
    wait_until: float = float("inf")


@dataclass(slots=True)
class Collection:
    """Responses of one cohort, collected until the target is reached or all pending sites have timed out.

    Attributes:
        target: Number of accepted responses that closes the collection immediately.
        quorum: Minimum number of accepted responses for success.
        deadline_seconds: A site times out (is silent) after this long without progress.
        ends: Time at which every pending site times out, regardless of progress.
        indispensable: A site whose response is required. The collection fails once it can no longer arrive.
    """

    target: int
    quorum: int
    deadline_seconds: float
    ends: float = float("inf")
    indispensable: str | None = None
    accepted: set[str] = field(default_factory=set)
    _last_active: dict[str, float] = field(default_factory=dict)

    def ask(self, sites: Iterable[str], now: float) -> None:
        """Mark sites as pending and start their timeouts."""
        for site in sites:
            record_activity(self._last_active, site, now)

    @property
    def open_sites(self) -> frozenset[str]:
        """Sites whose response is pending."""
        return frozenset(self._last_active)

    def keep_alive(self, site: str, now: float) -> None:
        """Restart the timeout of a pending site."""
        if site in self._last_active:
            record_activity(self._last_active, site, now)

    def settle(self, site: str, *, accepted: bool) -> None:
        """Stop waiting for a site, and count its response if it was accepted."""
        self._last_active.pop(site, None)
        if accepted:
            self.accepted.add(site)

    def decide(self, now: float) -> CollectionDecision:
        """Return the state of the collection at time ``now``."""
        silent, wait_until = find_silent(self._last_active, self.deadline_seconds, self.ends, now)
        waiting = len(self._last_active) - len(silent)
        count = len(self.accepted)
        lacking = self.indispensable is not None and self.indispensable not in self.accepted
        if lacking and self.indispensable not in self._last_active.keys() - silent:
            return CollectionDecision(CollectionState.MISSED, silent)
        if (count >= self.target and not lacking) or waiting == 0:
            return CollectionDecision(CollectionState.MET if count >= self.quorum else CollectionState.MISSED, silent)
        if count + waiting < self.quorum:
            return CollectionDecision(CollectionState.MISSED, silent)
        return CollectionDecision(CollectionState.OPEN, silent, wait_until)


def record_activity(last_active: dict[str, float], site: str, now: float) -> None:
    """Update a site's time of last activity, keeping the dictionary sorted by that time."""
    last_active.pop(site, None)
    last_active[site] = now


def find_silent(
    last_active: Mapping[str, float], deadline_seconds: float, ends: float, now: float
) -> tuple[frozenset[str], float]:
    """Return the sites that have timed out, and the time of the next timeout.

    This runs after every message, so it relies on the order of ``last_active`` to stop at the first live site.
    """
    silent: set[str] = set()
    for site, active_at in last_active.items():
        # Compare with the sum that the caller waits for. A difference could round to just below the deadline.
        if now < (until := min(active_at + deadline_seconds, ends)):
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
    def record_report(self, site: str, report: Evaluation | Delivery, now: float) -> bool: ...


def _noop() -> None: ...


class Collector:
    """Registry of open collections. Services report responses to it, and coordinators await the decisions."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._open: dict[Work, Collection | GossipCollection] = {}
        self._wakeups: dict[Work, asyncio.Event] = {}
        self._progress: dict[str, int] = {}

    async def collect(
        self,
        work: Work,
        collection: Collection | GossipCollection,
        earlier: Iterable[Work] = (),
        turn: Callable[[], None] = _noop,
    ) -> CollectionDecision:
        """Wait until the collection closes. Responses to ``earlier`` work also count towards it.

        ``turn`` is called before each decision and may add sites to the collection.
        """
        works, wakeup = {work, *earlier}, asyncio.Event()
        self._open |= dict.fromkeys(works, collection)
        self._wakeups |= dict.fromkeys(works, wakeup)
        try:
            while True:
                turn()
                decision = collection.decide(self._clock.monotonic())
                if decision.state is not CollectionState.OPEN:
                    return decision
                wakeup.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(0.0, decision.wait_until - self._clock.monotonic())):
                        await wakeup.wait()
        finally:
            for each in works:
                del self._open[each], self._wakeups[each]

    def wake(self, work: Work) -> None:
        """Re-evaluate the collection for ``work`` after a change other than a response."""
        if work in self._open:
            self._wakeups[work].set()

    def record_progress(self, site: str, progress: int) -> None:
        """Restart a site's timeouts if its progress counter grew. The counter resets when the site restarts."""
        grown = progress > self._progress.get(site, -1)
        self._progress[site] = progress
        if grown:
            self.keep_alive(site)

    def keep_alive(self, site: str) -> None:
        """Restart a site's timeout in every collection, because a site executes its assignments one at a time."""
        for collection in self._open.values():
            collection.keep_alive(site, self._clock.monotonic())

    def settle(self, site: str, work: Work, *, accepted: bool) -> None:
        """Pass a site's recorded response to the collection for ``work``, if one is open."""
        if work in self._open:
            self._open[work].settle(site, accepted=accepted)
            self._wakeups[work].set()

    def record_report(self, site: str, report: Evaluation | Delivery) -> bool:
        """Pass a gossip report to its collection. Reports are not stored until the phase closes.

        Returns:
            Whether this is the site's first report of a trained or globally merged model.
        """
        exchange = self._open.get(report.work)
        if not isinstance(exchange, GossipCollection):
            return False
        self._wakeups[report.work].set()
        return exchange.record_report(site, report, self._clock.monotonic())
