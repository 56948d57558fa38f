"""Models on their way to and from other sites, as files; the server is told of each that has arrived, or never will."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from ...aggregators.gossip.state import GossipMessage, GossipState
from ...aggregators.gossip.topology import senders
from ...core.files import private_folder, sha256_file
from ...core.logs import log_event
from ...errors import Corrupt, FoedusError
from ...privacy.merges.entries import Kind, MergeInput
from ...protos.messages import Delivery
from ..peers.transport import Arrival, PeerTransport, sent_file
from .arrays import read_arrays, write_arrays
from .merge_ledger import MergeLedger
from .neighbourhood import Neighbourhood

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, eq=False)
class ReceivedModel:
    """A parcel of another site, the digest of its file, and the seal with which its sender's ledger ended."""

    parcel: GossipMessage
    sha256: str
    head: bytes


@dataclass(frozen=True, slots=True)
class ModelExchange:
    """One site's part in the exchange of a round.

    Args:
        site: its name.
        meeting: which.
        post: what carries the files.
        folder: where they lie until the round is over; what was sent is sent again as it was.
        num_values: how many values a whole model has.
        say: tells the server.
        ledger: where it is written down what is handed over.
    """

    site: str
    neighbourhood: Neighbourhood
    transport: PeerTransport
    folder: Path
    num_values: int
    report: Callable[[Delivery], None]
    ledger: MergeLedger

    async def run(self, state: GossipState) -> None:
        """Send what ``state`` has for each neighbour, and take what comes, until cancelled or the round is over."""
        async with asyncio.TaskGroup() as group:
            try:
                await asyncio.to_thread(self._write, state)
            except FoedusError as error:
                for receiver in self.neighbourhood.receivers:
                    self._not_sent(receiver, error)
            else:
                for receiver in self.neighbourhood.receivers:
                    group.create_task(self._send(receiver))
            async for arrival in self.transport.arrivals(self.neighbourhood.exchange):
                self._tell(arrival.sender, self.site, arrival.sha256 if await self._readable(arrival) else "")

    def load_received(self) -> dict[str, ReceivedModel]:
        """The parcel of each sender of whom everybody knows that this site has it.

        Raises:
            Corrupt, InvalidUpdate: a file is gone, or not what it was.
        """
        agreed = senders(self.neighbourhood.delivered, self.site)
        found = {one.sender: one for one in self.transport.arrived(self.neighbourhood.exchange) if one.sender in agreed}
        if missing := sorted(agreed - found.keys()):
            raise Corrupt(f"what {', '.join(missing)} had sent is not on this site's disk any more")
        return {sender: self._read(arrival) for sender, arrival in found.items()}

    def record_merge(self, received: Mapping[str, ReceivedModel], sha256: str) -> None:
        """Write down of whose models the one with this SHA-256 is made."""
        inputs = [
            MergeInput(site=sender, sha256=one.sha256, weight=float(one.parcel.weight))
            for sender, one in received.items()
            if one.parcel.ready
        ]
        if not inputs:
            return
        exchange, settings = self.neighbourhood.exchange, self.neighbourhood.settings
        kind: Kind = "cyclic" if settings.topology == "cyclic" else "gossip"
        heads = {sender: one.head for sender, one in received.items()}
        self.ledger.record_merge(exchange.round, kind, settings.mixing, inputs, sha256, heads, exchange.attempt)

    def _write(self, state: GossipState) -> None:
        """All parcels, and what they are into the ledger, before the first leaves."""
        private_folder(self.folder)
        head = {"head": self.ledger.head().decode()}
        for receiver in self.neighbourhood.receivers:
            if not self._path(receiver).exists():
                write_arrays(self._path(receiver), self.neighbourhood.method.outgoing(state, receiver).arrays(), head)
        if state.ready:
            digests = {receiver: sha256_file(self._path(receiver)) for receiver in self.neighbourhood.receivers}
            self.ledger.record_sent(self.neighbourhood.exchange.round, digests, self.neighbourhood.exchange.attempt)

    async def _send(self, receiver: str) -> None:
        try:
            await self.transport.send(self.neighbourhood.exchange, receiver, self._path(receiver))
        except FoedusError as error:
            self._not_sent(receiver, error)

    def _not_sent(self, receiver: str, error: FoedusError) -> None:
        log_event(log, "parcel_not_sent", logging.WARNING, error, work=str(self.neighbourhood.work), receiver=receiver)
        self._tell(self.site, receiver, "")

    async def _readable(self, arrival: Arrival) -> bool:
        try:
            await asyncio.to_thread(self._read, arrival)
        except FoedusError as error:
            log_event(
                log, "parcel_refused", logging.WARNING, error, work=str(self.neighbourhood.work), sender=arrival.sender
            )
            return False
        return True

    def _read(self, arrival: Arrival) -> ReceivedModel:
        arrays, metadata = read_arrays(arrival.path)
        return ReceivedModel(
            GossipMessage.from_arrays(arrays, self.num_values), arrival.sha256, metadata.get("head", "").encode()
        )

    def _path(self, receiver: str) -> Path:
        return sent_file(self.folder, self.neighbourhood.exchange, receiver)

    def _tell(self, sender: str, receiver: str, sha256: str) -> None:
        self.report(Delivery(self.neighbourhood.work, self.neighbourhood.exchange.attempt, sender, receiver, sha256))
