"""The exchange of models in one round of a gossip run, as pure state: who has trained, what has arrived, whether it is
over.

Events in (asked, progress, trained, delivered, the passing of time), a decision out; no sockets, no clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from ...aggregators.gossip.topology import Graph
from ...protos.messages import Delivery, Evaluation
from ..collection import CollectionDecision, CollectionState, GossipCollection, find_silent, record_activity


@dataclass(slots=True)
class ExchangeCollection(GossipCollection):
    """Waits until everybody has trained and every planned delivery has been made, or nothing moves that could make it.

    Progress is life, as in a ``Collection``. Who falls silent before it has trained will send nothing. After that a
    site has nothing to show but what it sends and receives, so that a delivery is awaited while either end moves.

    Attributes:
        planned: (sender, receiver) of every delivery there should be.
        attempt: at the round; what is said of another one does not count.
        quorum: so many sites must have trained.
        deadline_seconds: after so long without progress a site is silent.
        ends: when all are, in monotonic seconds.
        trained: what each site that is done has said of its own model.
        delivered: the digest of each parcel that has arrived, by sender and receiver; "" of one that never will.
    """

    planned: Graph
    attempt: int
    quorum: int
    deadline_seconds: float
    ends: float = float("inf")
    trained: dict[str, Evaluation] = field(default_factory=dict)
    delivered: dict[tuple[str, str], str] = field(default_factory=dict)
    _last_life: dict[str, float] = field(default_factory=dict)
    _missing: set[tuple[str, str]] = field(init=False)  # planned, and not delivered

    def __post_init__(self) -> None:
        self._missing = set(self.planned)

    def ask(self, sites: Iterable[str], now: float) -> None:
        """Sites have been asked to take part."""
        for site in sites:
            record_activity(self._last_life, site, now)

    def keep_alive(self, site: str, now: float) -> None:
        """Something of a site has moved."""
        if site in self._last_life:
            record_activity(self._last_life, site, now)

    def settle(self, site: str, *, accepted: bool) -> None:
        """A site is out of this round, unless what it did was ``accepted``."""
        if not accepted:
            self._last_life.pop(site, None)
            self.trained.pop(site, None)

    def record_report(self, site: str, said: Evaluation | Delivery, now: float) -> bool:
        """A site has trained, or says what became of a parcel from or to it. Both may be said again.

        Returns:
            Whether it is the first time that a site has trained.
        """
        if site not in self._last_life or said.attempt != self.attempt:
            return False
        self.keep_alive(site, now)
        if isinstance(said, Evaluation):
            known = site in self.trained
            self.trained[site] = said
            return not known
        link = said.sender, said.receiver
        # That it has a parcel only the receiver can say, that there will be none either of them.
        if link in self.planned and (site == said.receiver or (site == said.sender and not said.sha256)):
            self.delivered[link] = said.sha256 or self.delivered.get(link, "")
            self._missing.discard(link)
        return False

    @property
    def open_sites(self) -> frozenset[str]:
        """Sites asked that have neither trained nor refused."""
        return frozenset(self._last_life.keys() - self.trained.keys())

    @property
    def leaving(self) -> frozenset[str]:
        """The sites that will not be there to mix."""
        return frozenset(site for site, said in self.trained.items() if said.leaves)

    @property
    def counted(self) -> dict[tuple[str, str], str]:
        """The deliveries from sites that are in the round to those that stay in it, with their digests."""
        staying = self.trained.keys() - self.leaving
        return {
            (sender, receiver): sha256
            for (sender, receiver), sha256 in self.delivered.items()
            if sha256 and sender in self.trained and receiver in staying
        }

    def decide(self, now: float) -> CollectionDecision:
        """Whether the exchange is over at time ``now``."""
        silent, wait_until = find_silent(self._last_life, self.deadline_seconds, self.ends, now)
        if self.open_sites <= silent and not any(self._awaited(link, silent) for link in self._missing):
            return CollectionDecision(
                CollectionState.MET if len(self.trained) >= self.quorum else CollectionState.MISSED, silent
            )
        return CollectionDecision(CollectionState.OPEN, silent, wait_until)

    def _awaited(self, link: tuple[str, str], silent: frozenset[str]) -> bool:
        sender, receiver = link
        stays = receiver in self._last_life and not (receiver in self.trained and self.trained[receiver].leaves)
        comes = sender in self._last_life and (sender in self.trained or sender not in silent)
        return stays and comes and not {sender, receiver} <= silent
