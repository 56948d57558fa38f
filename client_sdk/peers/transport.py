"""What a site can do with files for other sites: send them, and take what comes.

What other sites have sent, by exchange; whoever waits for it is told.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from ...privacy.peers.envelopes import ExchangeId
from ...privacy.peers.records import PeerRecord
from ...privacy.secrets import Secret


@dataclass(frozen=True, slots=True)
class Arrival:
    """A file that another site has sent, on this site's disk.

    Attributes:
        exchange: what it belongs to.
        sender: the other site's name.
        sha256: hex digest of the file.
        path: where it lies until its round is forgotten.
    """

    exchange: ExchangeId
    sender: str
    sha256: str
    path: Path


def sent_file(folder: Path, exchange: ExchangeId, receiver: str) -> Path:
    """Where a file for another site lies until its round is over: what is sent again is sent as it was."""
    return folder / f"{exchange.round}.{exchange.attempt}.{receiver}"


class PeerTransport(Protocol):
    """The post of one site. Over the network it is ``site_post``; ``simulations.post`` has one without."""

    @property
    def record(self) -> PeerRecord:
        """What other sites must know of this one."""
        ...

    def private_key(self, exchange_key: bytes) -> Secret:
        """The half that no other site knows of a key on this site's card, or on one of its last.

        Raises:
            NotFound: there is none any more.
        """
        ...

    def expect(self, exchange: ExchangeId, members: Mapping[str, PeerRecord], max_bytes: int) -> frozenset[str]:
        """Take parcels of these sites from now on, each of so many bytes at most; to be said again after a restart.

        Returns:
            Whose cards are believed, and whom the policy allows. Of the others nothing comes in, and nothing is sent to
            them.
        """
        ...

    async def send(self, exchange: ExchangeId, receiver: str, path: Path) -> None:
        """Bring a file to a site of an exchange, or to the relay, where it lies durably when this returns.

        It is tried for as long as it takes; after a restart the same file goes on where it was.

        Raises:
            FoedusError: trying again would not help: a policy forbids it, or the exchange is over.
        """
        ...

    async def send_again(self, exchange: ExchangeId, receiver: str, path: Path) -> None:
        """As ``send``, of a file that was delivered, and which the receiver does not have all the same."""
        ...

    def arrived(self, exchange: ExchangeId) -> tuple[Arrival, ...]:
        """What has come so far, before a restart too."""
        ...

    def arrivals(self, exchange: ExchangeId) -> AsyncIterator[Arrival]:
        """What has come, and then what comes; ends when the round is forgotten."""
        ...

    def forget(self, run: str, through: int) -> None:
        """The rounds of a run up to one are over: their files go, and what comes late is refused."""
        ...


@dataclass(slots=True)
class Arrivals:
    """In the order in which they came, one for each sender of an exchange."""

    _known: dict[ExchangeId, dict[str, Arrival]] = field(default_factory=dict)
    _over: dict[str, int] = field(default_factory=dict)
    _news: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, arrival: Arrival) -> None:
        """Something has come; what came before of its sender stands."""
        self._known.setdefault(arrival.exchange, {}).setdefault(arrival.sender, arrival)
        self._tell()

    def get(self, exchange: ExchangeId) -> tuple[Arrival, ...]:
        """What has come so far."""
        return tuple(self._known.get(exchange, {}).values())

    def is_over(self, exchange: ExchangeId) -> bool:
        """Whether its round has been forgotten."""
        return exchange.round <= self._over.get(exchange.run, 0)

    async def follow(self, exchange: ExchangeId) -> AsyncIterator[Arrival]:
        """What has come, then what comes, until the round is forgotten."""
        told = 0
        while not self.is_over(exchange):
            for arrival in self.get(exchange)[told:]:
                told += 1
                yield arrival
            if told == len(self.get(exchange)) and not self.is_over(exchange):
                await self._news.wait()

    def forget(self, run: str, through: int) -> tuple[Arrival, ...]:
        """The rounds of a run up to one are over; what is forgotten with them."""
        self._over[run] = max(through, self._over.get(run, 0))
        gone = [exchange for exchange in self._known if self.is_over(exchange)]
        forgotten = tuple(arrival for exchange in gone for arrival in self._known.pop(exchange).values())
        self._tell()
        return forgotten

    def _tell(self) -> None:
        news, self._news = self._news, asyncio.Event()
        news.set()
