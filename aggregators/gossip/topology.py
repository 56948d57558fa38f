"""Who sends to whom in a round: a pure function, so that the server and every site find the same without a word.

Members are placed by name. A site that comes or goes moves few others, so that neighbours stay neighbours.
"""

from __future__ import annotations

import hashlib
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise, permutations
from math import isqrt
from typing import TypeAlias

from ...plan import Gossip

Graph: TypeAlias = frozenset[tuple[str, str]]  # (sender, receiver)


def build_graph(settings: Gossip, members: Collection[str], seed: int, round: int) -> Graph:
    """The deliveries of a round, counted from 1; nobody sends to itself, and a lone member to nobody.

    All topologies but "random-peer" and "cyclic" send both ways: what mixes by mutual deliveries loses
    a link in both directions when one is lost, and nothing of the mean. Under "cyclic" all send to whose turn is next,
    though one of them alone has a model: wherever it is, it is handed on.
    """
    names = sorted(set(members))
    match settings.topology:
        case "ring":
            return _circle(names, [1])
        case "torus":
            return _circle(names, [1, isqrt(len(names))])
        case "exponential":
            return _circle(names, [1 << bit for bit in range(_num_bits(names))])
        case "one-peer-exponential":
            return _one_peer(names, round)
        case "random-regular":
            return _random_regular(names, settings.degree, seed)
        case "random-peer":
            return _random_peers(names, settings.peers, f"{seed}/{round}")
        case "full":
            return frozenset(permutations(names, 2))
        case "groups":
            return frozenset(
                pair for group in form_groups(names, settings.group_size, round) for pair in permutations(group, 2)
            )
        case "edges":
            return _both_ways((one, other) for one, other in settings.edges if {one, other} <= set(names))
        case "leader":
            return frozenset()  # who leads is settled when all have trained, and again if that one is lost
        case "cyclic":
            return frozenset((name, choose_cyclic_site(names, seed, round + 1)) for name in names) - {
                (name, name) for name in names
            }


def receivers(graph: Graph, sender: str) -> frozenset[str]:
    """To whom somebody sends."""
    return _by_sender(graph).get(sender, frozenset())


def senders(graph: Graph, receiver: str) -> frozenset[str]:
    """Who sends to somebody."""
    return _by_sender(_reversed(graph)).get(receiver, frozenset())


@lru_cache(maxsize=8)  # in a simulation a thousand members ask it of the same graph
def mutual_neighbours(graph: Graph) -> Mapping[str, frozenset[str]]:
    """Whom each member hears that it sends to, if there is anybody."""
    return _by_sender(graph & _reversed(graph))


@lru_cache(maxsize=8)
def _by_sender(graph: Graph) -> Mapping[str, frozenset[str]]:
    found: dict[str, set[str]] = defaultdict(set)
    for sender, receiver in graph:
        found[sender].add(receiver)
    return {sender: frozenset(some) for sender, some in found.items()}


@lru_cache(maxsize=8)
def _reversed(graph: Graph) -> Graph:
    return frozenset((receiver, sender) for sender, receiver in graph)


def elect_leader(members: Collection[str], seed: int, round: int, attempt: int = 1) -> str:
    """The member whose name has the largest hash: another one each round, and for each attempt at it."""
    return max(members, key=_hashed(f"leader/{seed}/{round}/{attempt}"))


def choose_cyclic_site(members: Collection[str], seed: int, round: int) -> str:
    """Whose turn a round is in cyclic weight transfer: everybody's in a cycle, each time in another order."""
    visits = round - 1
    return _shuffled(members, f"cycle/{seed}/{visits // len(members)}")[visits % len(members)]


def form_groups(members: Collection[str], group_size: int, round: int) -> tuple[tuple[str, ...], ...]:
    """Groups of M members or a few more, which average among themselves (Moshpit SGD: Ryabinin et al. 2021).

    Members fill a grid of d axes with M places each, and each round averages along the next axis: M^d members have
    their exact mean after d rounds. Of any other number the last places stay empty and groups are cut evenly from the
    same order, so that nobody is left alone.
    """
    names = sorted(members)
    num_axes = 1
    while group_size**num_axes < len(names):
        num_axes += 1
    step = group_size ** ((round - 1) % num_axes)
    # All other coordinates first, then the one along which this round averages.
    order = sorted(range(len(names)), key=lambda place: (place // (step * group_size), place % step, place))
    num_groups = max(1, len(names) // group_size)
    cuts = [len(names) * group // num_groups for group in range(num_groups + 1)]
    return tuple(tuple(sorted(names[place] for place in order[start:end])) for start, end in pairwise(cuts))


def _circle(names: Sequence[str], steps: Iterable[int]) -> Graph:
    """Each with those so many places before and after it.

    Step 1 is a ring. 1 and √n are a torus whose rows run on into one another, as in ILLIAC IV (Barnes et al. 1968):
    any number of members fills it. 1, 2, 4, … is the exponential graph (Ying et al. 2021), sent both ways.
    """
    count = len(names)
    return _both_ways((name, names[(place + step) % count]) for step in steps for place, name in enumerate(names))


def _one_peer(names: Sequence[str], round: int) -> Graph:
    """Pairs of members 1, 2, 4, … places apart, round after round: 2^m members have their exact mean after m rounds.

    The one-peer exponential graph (Ying et al. 2021) in pairs, a hypercube: what one sends the other answers.
    """
    distance = 1 << (round - 1) % max(1, _num_bits(names))
    return _both_ways(
        (name, names[place ^ distance]) for place, name in enumerate(names) if place ^ distance < len(names)
    )


def _random_regular(names: Sequence[str], degree: int, seed: int) -> Graph:
    """Random rings laid over one another (Law & Siu 2003), with random pairs for an odd degree; the same all run long.

    Where two rings share a link, two members have a neighbour less.
    """
    links: list[tuple[str, str]] = []
    for ring in range(degree // 2):
        order = _shuffled(names, f"regular/{seed}/{ring}")
        links += zip(order, order[1:] + order[:1], strict=True)
    if degree % 2:
        order = _shuffled(names, f"regular/{seed}/pairs")
        links += zip(order[::2], order[1::2], strict=False)
    return _both_ways(links)


def _random_peers(names: Sequence[str], peers: int, draw: str) -> Graph:
    """Each sends to so many others, drawn anew every round (Epidemic Learning: de Vos et al. 2023, EL-Local)."""
    chance = random.Random(f"foedus/gossip/{draw}")  # of its methods random() alone is the same in every Python
    links: set[tuple[str, str]] = set()
    for place, name in enumerate(names):
        chosen: set[int] = set()
        while len(chosen) < min(peers, len(names) - 1):
            other = int(chance.random() * (len(names) - 1))
            chosen.add(other + (other >= place))
        links |= {(name, names[other]) for other in chosen}
    return frozenset(links)


def _both_ways(links: Iterable[tuple[str, str]]) -> Graph:
    return frozenset(pair for one, other in links if one != other for pair in ((one, other), (other, one)))


def _num_bits(names: Sequence[str]) -> int:
    return (len(names) - 1).bit_length() if names else 0


def _shuffled(names: Iterable[str], draw: str) -> list[str]:
    """In the order of hashes, which the coming or going of one leaves as it is among the others."""
    return sorted(names, key=_hashed(draw))


def _hashed(draw: str) -> Callable[[str], bytes]:
    return lambda name: hashlib.sha256(f"foedus/gossip/{draw}/{name}".encode()).digest()
