"""One attempt at a gossip round as a site sees it: whom it meets, to whom it sends, and how it mixes.

Masks for a site's model in an exchange, where neighbours are to learn the mean of all and no model.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from types import MappingProxyType
from typing import Final

from ...aggregators.gossip.mixing import GossipMethod, create_gossip_method
from ...aggregators.gossip.topology import Graph, build_graph, elect_leader, receivers
from ...errors import ProtocolError
from ...plan import AggregatorPlan, Gossip
from ...privacy.peers.clique_masks import CliqueMasks, derive_clique_masks
from ...privacy.peers.envelopes import ExchangeId
from ...privacy.peers.records import PeerRecord
from ...protos.messages import Assignment, Work
from ..peers.transport import PeerTransport

SLACK_BYTES: Final = 1 << 16  # what a parcel has beside its values: more than a tiny model


@dataclass(frozen=True, slots=True)
class Neighbourhood:
    """What follows from an assignment alone, so that every member finds the same.

    Attributes:
        work: which.
        settings: the plan's table gossip.
        exchange: the same for other sites, with the attempt.
        members: the card of each.
        receivers: to whom this site sends.
        method: how it mixes.
        ready: who has a model, which at the beginning is everybody.
        joins: this site has none: it begins with the mean of its neighbours'.
        evaluates: its model is measured once it is mixed.
        delivered: what has arrived, of all members; empty before that is known.
        parcel_bytes: how long a parcel may be.
        leader: whose turn it is, if all models are made one.
        aggregator: by which rule; None for their mean.
    """

    work: Work
    settings: Gossip
    exchange: ExchangeId
    members: Mapping[str, PeerRecord]
    receivers: tuple[str, ...]
    method: GossipMethod
    ready: frozenset[str]
    joins: bool
    evaluates: bool
    delivered: Graph
    max_message_bytes: int
    leader: str
    aggregator: AggregatorPlan | None


def build_neighbourhood(order: Assignment, site: str) -> Neighbourhood:
    """What ``site`` is asked to take part in.

    Raises:
        ProtocolError: the assignment is of no gossip run, or holds what is no card.
    """
    work, peers = order.work, order.peers
    if peers is None:
        raise ProtocolError(f"the assignment for {work} does not say with whom")
    members = _members(peers.cards)
    graph = _graph(peers.settings, frozenset(members), order.seed, work.round)
    ready = peers.ready or frozenset(members)
    return Neighbourhood(
        work=work,
        settings=peers.settings,
        exchange=ExchangeId(work.run, work.round, peers.attempt),
        members=members,
        receivers=tuple(sorted(receivers(graph, site))),
        method=create_gossip_method(peers.settings, left=peers.left),
        ready=ready,
        joins=site not in ready,
        evaluates=peers.evaluates,
        delivered=peers.delivered,
        max_message_bytes=2 * order.model_bytes + SLACK_BYTES,
        leader=_leader(ready, order.seed, work.round, peers.attempt),
        aggregator=peers.aggregator,
    )


# A site is told the same in each phase of a round, and in a simulation all sites are.
@lru_cache(maxsize=8)
def _members(cards: tuple[bytes, ...]) -> Mapping[str, PeerRecord]:
    return MappingProxyType({card.site: card for card in map(PeerRecord.from_bytes, cards)})


@lru_cache(maxsize=8)
def _graph(settings: Gossip, members: frozenset[str], seed: int, round: int) -> Graph:
    return build_graph(settings, members, seed, round)


@lru_cache(maxsize=8)
def _leader(ready: frozenset[str], seed: int, round: int, attempt: int) -> str:
    return elect_leader(ready, seed, round, attempt)


def derive_masks(
    now: Neighbourhood, site: str, clique: Collection[str], believed: Collection[str], post: PeerTransport
) -> CliqueMasks | None:
    """What hides a site's model among those of others, or opens their sum to a site that joins.

    Args:
        now: in which exchange.
        site: this one.
        clique: who sends to all of the others; whoever has a model is in the sum.
        believed: with whom this site may exchange models (``Post.expect``).
        post: has the private half of the site's card.

    Returns:
        None where nothing would hide them: they are fewer than three, or one is not believed and might be anybody.

    Raises:
        NotFound: what is shown as this site's own card is none of its.
    """
    summed = now.ready.intersection(clique)
    if not summed <= {site, *believed}:
        return None
    me = now.members[site]
    return derive_clique_masks(
        now.exchange, me, post.private_key(me.exchange_key), [now.members[name] for name in summed]
    )
