"""Gossip topologies. They are deterministic, so the server and all sites derive the same graph independently.

Sites are positioned by name, so a site that joins or leaves changes few links between the others.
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
    """Return the planned deliveries of a round, counted from 1. The graph has no self-loops.

    All topologies except "random-peer" and "cyclic" are symmetric, as Metropolis-Hastings weights require to preserve
    the mean. Under "cyclic", every site sends to the next trainer, so the model is passed on wherever it is.
    """
    names = sorted(set(members))
    match settings.topology:
        case "ring":
            return _circulant(names, [1])
        case "torus":
            return _circulant(names, [1, isqrt(len(names))])
        case "exponential":
            return _circulant(names, [1 << bit for bit in range(_num_bits(names))])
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
            return _symmetrise((one, other) for one, other in settings.edges if {one, other} <= set(names))
        case "leader":
            return frozenset()  # the leader is elected after training, and again if it fails
        case "cyclic":
            return frozenset((name, choose_cyclic_site(names, seed, round + 1)) for name in names) - {
                (name, name) for name in names
            }


def receivers(graph: Graph, sender: str) -> frozenset[str]:
    """Return a site's out-neighbours."""
    return _by_sender(graph).get(sender, frozenset())


def senders(graph: Graph, receiver: str) -> frozenset[str]:
    """Return a site's in-neighbours."""
    return _by_sender(_reverse(graph)).get(receiver, frozenset())


@lru_cache(maxsize=8)  # every site of a simulation queries the same graph
def mutual_neighbours(graph: Graph) -> Mapping[str, frozenset[str]]:
    """Return each site's two-way neighbours, omitting sites that have none."""
    return _by_sender(graph & _reverse(graph))


@lru_cache(maxsize=8)
def _by_sender(graph: Graph) -> Mapping[str, frozenset[str]]:
    neighbours: dict[str, set[str]] = defaultdict(set)
    for sender, receiver in graph:
        neighbours[sender].add(receiver)
    return {sender: frozenset(names) for sender, names in neighbours.items()}


@lru_cache(maxsize=8)
def _reverse(graph: Graph) -> Graph:
    return frozenset((receiver, sender) for sender, receiver in graph)


def elect_leader(members: Collection[str], seed: int, round: int, attempt: int = 1) -> str:
    """Return the site whose name has the largest hash for this round and attempt."""
    return max(members, key=_hash_key(f"leader/{seed}/{round}/{attempt}"))


def choose_cyclic_site(members: Collection[str], seed: int, round: int) -> str:
    """Return the site that trains in this round. Each cycle visits every site, in a new order."""
    visits = round - 1
    return _shuffle(members, f"cycle/{seed}/{visits // len(members)}")[visits % len(members)]


def form_groups(members: Collection[str], group_size: int, round: int) -> tuple[tuple[str, ...], ...]:
    """Partition the sites into averaging groups of M = ``group_size`` or more (Moshpit SGD: Ryabinin et al. 2021).

    The sites fill a d-dimensional grid of side M, and each round averages along the next axis, so M^d sites reach their
    exact mean after d rounds. If the grid is not full, the same order is cut into even groups, so that no site is
    alone.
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


def _circulant(names: Sequence[str], steps: Iterable[int]) -> Graph:
    """Link each site to those at the given offsets on a circle, in both directions.

    Offset 1 gives a ring. Offsets 1 and √n give a twisted torus, which works for any n (ILLIAC IV: Barnes et al. 1968).
    Offsets 1, 2, 4, … give the undirected exponential graph (Ying et al. 2021).
    """
    count = len(names)
    return _symmetrise((name, names[(index + step) % count]) for step in steps for index, name in enumerate(names))


def _one_peer(names: Sequence[str], round: int) -> Graph:
    """Pair the sites along one hypercube axis per round, so that 2^m sites reach their exact mean in m rounds.

    This is a symmetric form of the one-peer exponential graph (Ying et al. 2021).
    """
    distance = 1 << (round - 1) % max(1, _num_bits(names))
    return _symmetrise(
        (name, names[index ^ distance]) for index, name in enumerate(names) if index ^ distance < len(names)
    )


def _random_regular(names: Sequence[str], degree: int, seed: int) -> Graph:
    """Overlay random rings (Law & Siu 2003), plus a random matching if the degree is odd.

    The graph is the same in every round. If two rings share a link, both its ends have one neighbour fewer.
    """
    links: list[tuple[str, str]] = []
    for ring in range(degree // 2):
        order = _shuffle(names, f"regular/{seed}/{ring}")
        links += zip(order, order[1:] + order[:1], strict=True)
    if degree % 2:
        order = _shuffle(names, f"regular/{seed}/pairs")
        links += zip(order[::2], order[1::2], strict=False)
    return _symmetrise(links)


def _random_peers(names: Sequence[str], peers: int, label: str) -> Graph:
    """Draw ``peers`` receivers for each site (EL-Local in Epidemic Learning: de Vos et al. 2023)."""
    rng = random.Random(f"foedus/gossip/{label}")  # only random() is stable across Python versions
    links: set[tuple[str, str]] = set()
    for index, name in enumerate(names):
        chosen: set[int] = set()
        while len(chosen) < min(peers, len(names) - 1):
            other = int(rng.random() * (len(names) - 1))
            chosen.add(other + (other >= index))
        links |= {(name, names[other]) for other in chosen}
    return frozenset(links)


def _symmetrise(links: Iterable[tuple[str, str]]) -> Graph:
    return frozenset(pair for one, other in links if one != other for pair in ((one, other), (other, one)))


def _num_bits(names: Sequence[str]) -> int:
    return (len(names) - 1).bit_length() if names else 0


def _shuffle(names: Iterable[str], label: str) -> list[str]:
    """Sort names by hash, so that adding or removing one keeps the order of the others."""
    return sorted(names, key=_hash_key(label))


def _hash_key(label: str) -> Callable[[str], bytes]:
    return lambda name: hashlib.sha256(f"foedus/gossip/{label}/{name}".encode()).digest()
