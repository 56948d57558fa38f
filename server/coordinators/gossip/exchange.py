"""The state machine for the model exchange of a gossip round. It has no I/O and reads no clock."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from ....aggregators.gossip.topology import Graph
from ....protos.messages import Delivery, Evaluation
from ...collection import (
    CollectionDecision,
    CollectionState,
    GossipCollection,
    StragglerLimit,
    apply_limits,
    find_silent,
    record_activity,
)


@dataclass(slots=True)
class ExchangeCollection(GossipCollection):
    """Tracks an exchange until all training and planned deliveries have finished or stalled.

    As in ``Collection``, progress resets a site's timeout. A site that times out before it has trained sends nothing.
    After training, transfers are its only progress, so a delivery is awaited while either end is active.

    Attributes:
        planned: (sender, receiver) of every expected delivery.
        attempt: The attempt at the round. Reports of other attempts are ignored.
        quorum: The number of sites that must train.
        deadline_seconds: The time without progress after which a site is silent.
        ends: The monotonic time at which all sites count as silent.
        training_limits: Straggler limits for the sites that are still training, by the number that have trained.
        delivery_limits: Straggler limits for transfers, by the number of finished ones. They start after training.
        trained: The training report of each finished site.
        delivered: The digest of each delivered message, by (sender, receiver); "" if the delivery failed.
    """

    planned: Graph
    attempt: int
    quorum: int
    deadline_seconds: float
    ends: float = float("inf")
    training_limits: list[StragglerLimit] = field(default_factory=list)
    delivery_limits: list[StragglerLimit] = field(default_factory=list)
    trained: dict[str, Evaluation] = field(default_factory=dict)
    delivered: dict[tuple[str, str], str] = field(default_factory=dict)
    _last_activity: dict[str, float] = field(default_factory=dict)
    _missing: set[tuple[str, str]] = field(init=False)  # planned, and not delivered

    def __post_init__(self) -> None:
        self._missing = set(self.planned)

    def ask(self, sites: Iterable[str], now: float) -> None:
        """Start the timeouts of newly assigned sites."""
        for site in sites:
            record_activity(self._last_activity, site, now)

    def keep_alive(self, site: str, now: float) -> None:
        """Record progress of a site."""
        if site in self._last_activity:
            record_activity(self._last_activity, site, now)

    def postpone(self, seconds: float, latest: float) -> None:  # noqa: ARG002  (``ends`` does not move)
        """Move the straggler limits of training that have started."""
        for limit in self.training_limits:
            limit.ends += seconds

    def settle(self, site: str, *, accepted: bool) -> None:
        """Remove a site from the round unless ``accepted``."""
        if not accepted:
            self._last_activity.pop(site, None)
            self.trained.pop(site, None)

    def record_report(self, site: str, report: Evaluation | Delivery, now: float) -> bool:
        """Record a training or delivery report, possibly repeated. Return True for a site's first training report."""
        if site not in self._last_activity or report.attempt != self.attempt:
            return False
        self.keep_alive(site, now)
        if isinstance(report, Evaluation):
            known = site in self.trained
            self.trained[site] = report
            return not known
        link = report.sender, report.receiver
        # Only the receiver can confirm a delivery. Either end can report a failure.
        if link in self.planned and (site == report.receiver or (site == report.sender and not report.sha256)):
            self.delivered[link] = report.sha256 or self.delivered.get(link, "")
            self._missing.discard(link)
        return False

    @property
    def open_sites(self) -> frozenset[str]:
        """Assigned sites that have neither trained nor refused."""
        return frozenset(self._last_activity.keys() - self.trained.keys())

    @property
    def leaving(self) -> frozenset[str]:
        """Sites that leave before the mixing phase."""
        return frozenset(site for site, report in self.trained.items() if report.leaves)

    @property
    def counted(self) -> dict[tuple[str, str], str]:
        """Digests of the deliveries from sites that trained to sites that stay for mixing."""
        staying = self.trained.keys() - self.leaving
        return {
            (sender, receiver): sha256
            for (sender, receiver), sha256 in self.delivered.items()
            if sha256 and sender in self.trained and receiver in staying
        }

    def decide(self, now: float) -> CollectionDecision:
        """Decide whether the exchange is over at time ``now``."""
        silent, wait_until = find_silent(self._last_activity, self.deadline_seconds, self.ends, now)
        # A joining site reports at once without training, which says nothing about how long training takes.
        num_trained = sum(report.num_examples > 0 for report in self.trained.values())
        if now >= (training_ends := apply_limits(self.training_limits, num_trained, float("inf"), now)):
            silent |= self.open_sites
        else:
            wait_until = min(wait_until, training_ends)
        if self.open_sites <= silent:
            num_finished = sum(not self._is_awaited(link, silent) for link in self._missing)
            self.ends = apply_limits(self.delivery_limits, len(self.delivered) + num_finished, self.ends, now)
            silent, wait_until = (
                frozenset(self._last_activity) if now >= self.ends else silent,
                min(wait_until, self.ends),
            )
        if self.open_sites <= silent and not any(self._is_awaited(link, silent) for link in self._missing):
            return CollectionDecision(
                CollectionState.MET if len(self.trained) >= self.quorum else CollectionState.MISSED, silent
            )
        return CollectionDecision(CollectionState.OPEN, silent, wait_until)

    def _is_awaited(self, link: tuple[str, str], silent: frozenset[str]) -> bool:
        sender, receiver = link
        can_receive = receiver in self._last_activity and not (
            receiver in self.trained and self.trained[receiver].leaves
        )
        can_send = sender in self._last_activity and (sender in self.trained or sender not in silent)
        return can_receive and can_send and not {sender, receiver} <= silent
