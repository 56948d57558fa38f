"""One attempt at making the models of all sites one, through a leader among them, as pure state.

Events in (asked, progress, said, the passing of time), a decision out; no sockets, no clock. Nobody trusts a leader
further than one attempt: whoever dies, dawdles or lies while it merges is replaced in the next.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from ...aggregators.gossip.topology import elect_leader
from ...protos.messages import Delivery, Evaluation
from ..collection import CollectionDecision, CollectionState, GossipCollection

TIMES_AGAIN: Final = 3  # a model that was lost is sent, before its site counts as one whose models do not get through


@dataclass(slots=True)
class MergeCollection(GossipCollection):
    """Waits until every member has the same model, or the attempt cannot lead to that any more.

    Progress is life, as in a ``Collection``. A member may go once the leader has its model: the others need it no more.
    It has nothing to show either until the leader is done, so that only then it can be too late. What does not arrive
    between sites that are connected is sent again, by whoever has sent it.

    Attributes:
        members: the sites that are called, all of whose models are merged.
        able: those of them that may lead, since they have a model.
        seed, round, attempt: which one does follows from these.
        deadline_seconds: after so long without progress a site is silent.
        ends: when the leader's time is up, in monotonic seconds.
        adopted: what each member has said that now has the merged model.
        refused: members that will have nothing to do with it.
        given: members whose models the leader has.
        leader: who merges.
        connected: members that are there, as ``lost`` was told last.
    """

    members: frozenset[str]
    able: frozenset[str]
    seed: int
    round: int
    attempt: int
    deadline_seconds: float
    ends: float = float("inf")
    adopted: dict[str, Evaluation] = field(default_factory=dict)
    refused: set[str] = field(default_factory=set)
    given: set[str] = field(default_factory=set)
    leader: str = field(init=False)
    connected: frozenset[str] = frozenset()
    _times_again: Counter[tuple[str, str]] = field(default_factory=Counter)
    _last_life: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.leader = elect_leader(self.able, self.seed, self.round, self.attempt)

    @property
    def agreed(self) -> dict[str, Evaluation]:
        """What the members have said that have the result: the leader's model, or the one that most have."""
        found = Counter(said.model_sha256 for _, said in sorted(self.adopted.items()))
        lead = self.adopted.get(self.leader)
        result = lead.model_sha256 if lead else max(found, key=found.__getitem__, default="")
        return {site: said for site, said in self.adopted.items() if said.model_sha256 == result}

    def ask(self, sites: Iterable[str], now: float) -> None:
        """Members have been called."""
        self._last_life |= dict.fromkeys(sites, now)

    def keep_alive(self, site: str, now: float) -> None:
        """Something of a site has moved."""
        if site in self._last_life:
            self._last_life[site] = now

    def settle(self, site: str, *, accepted: bool) -> None:
        """A member refuses, unless what it did was ``accepted``."""
        if site in self.members and not accepted:
            self.refused.add(site)

    def record_report(self, site: str, said: Evaluation | Delivery, now: float) -> bool:
        """A member has the merged model, or the leader a member's. Both may be said again.

        Returns:
            Whether it is the first time that a member has the merged model.
        """
        if site not in self.members or said.attempt != self.attempt:
            return False
        new = isinstance(said, Evaluation) and site not in self.adopted
        self.keep_alive(site, now)
        if isinstance(said, Evaluation):
            self.adopted[site] = said
            if site == self.leader:
                self._last_life |= dict.fromkeys(self._last_life, now)
        elif site == self.leader and said.sha256:
            self.given.add(said.sender)
        return new

    def lost(self, now: float, connected: Iterable[str]) -> list[tuple[str, str]]:
        """(sender, receiver) of each model that should have arrived by now; call this before ``decide``.

        Whoever is connected has time anew until then, and so has a leader that waits for models.
        """
        self.connected = self.members.intersection(connected)
        if self.leader not in self.connected or now >= self.ends:
            return []
        if self._lacking():
            self.keep_alive(self.leader, now)
        _, silent = self._waiting(now)
        lost, merged = [], self.leader in self.adopted
        for site in sorted(silent & self.connected - {self.leader}):
            link = (self.leader, site) if merged else (site, self.leader)
            if self._times_again[link] < TIMES_AGAIN:
                self._times_again[link] += 1
                self.keep_alive(site, now)
                lost.append(link)
        return lost

    def decide(self, now: float) -> CollectionDecision:
        """Whether the attempt is over at time ``now``: met if all who are left have the same model."""
        waiting, silent = self._waiting(now)
        if self._to_blame(now):
            return CollectionDecision(CollectionState.MISSED, silent)
        if not waiting:
            return CollectionDecision(CollectionState.MET, silent)
        oldest = min(self._last_life[site] for site in waiting & self._expected())
        return CollectionDecision(CollectionState.OPEN, silent, min(oldest + self.deadline_seconds, self.ends))

    def remaining(self, now: float) -> frozenset[str]:
        """The members of the attempt after one that was missed; nobody if none of them could lead it."""
        gone = self._waiting(now)[1] - self.connected
        left = self.members - gone - self._to_blame(now)
        return left if left & self.able else frozenset()

    def _lacking(self) -> frozenset[str]:
        """Whose models the leader waits for."""
        if self.leader in self.adopted:
            return frozenset()
        return self.members - {self.leader} - self.given

    def _having(self) -> frozenset[str]:
        """Who has the result. There is none without all models, whatever a member says."""
        return frozenset(self.adopted.keys() if self.leader in self.adopted else self.adopted.keys() & self.given)

    def _expected(self) -> frozenset[str]:
        """Of whom something must come next."""
        if self.leader in self.adopted:
            return self.members
        return self.members - self.given

    def _waiting(self, now: float) -> tuple[frozenset[str], frozenset[str]]:
        """Who has yet to answer, and who never will."""
        asked = frozenset(self._last_life.keys() - self._having() - self.refused)
        too_late = now >= self.ends and self.leader in self.adopted
        silent = frozenset(
            site
            for site in asked & self._expected()
            if too_late or now >= self._last_life[site] + self.deadline_seconds
        )
        return asked - silent, silent

    def _to_blame(self, now: float) -> frozenset[str]:
        """Without whom there must be another attempt; nobody as long as this one can succeed, and if it has."""
        waiting, silent = self._waiting(now)
        others, lead = self.members - {self.leader}, frozenset({self.leader})
        lacking = self._lacking()
        if missed := lacking if now >= self.ends else lacking & (silent | self.refused):
            unheard, refusing = missed & self.connected - self.refused, missed & self.refused
            dead = missed - unheard - refusing
            return dead | lead if self._is_leaders_fault(unheard, refusing) else missed
        if waiting and (now >= self.ends or self.leader in silent | self.refused):
            return lead
        if waiting:
            return frozenset()
        unheard = others & self.connected - self.adopted.keys() - self.refused
        refusing = others & (self.refused | self.adopted.keys() - self.agreed.keys())
        return lead if not self.adopted or self._is_leaders_fault(unheard, refusing) else frozenset()

    def _is_leaders_fault(self, unheard: frozenset[str], refusing: frozenset[str]) -> bool:
        """Whether the leader is to blame if models do not get through to or from members that are there, and others
        refuse or say that they have another result: if it is gone itself, or if they are most.

        A few may have a bad line, or lie. If these could depose a leader, a liar would be left alone in the end.
        """
        gone = self.leader not in self.connected
        return (gone and bool(unheard)) or 2 * len(unheard | refusing) > len(self.members)
