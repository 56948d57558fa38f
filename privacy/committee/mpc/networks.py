"""Comparison networks with few comparators, in layers that are evaluated in parallel.

A comparator (i, j) has i < j and leaves the smaller value on line i. Unlike in ``aggregators.compute``, every
comparator costs traffic and every layer costs round trips, so the networks are pruned line by line.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from functools import lru_cache
from typing import TypeAlias

from ....aggregators.compute.sorting_network import merge_exchange

Comparator: TypeAlias = tuple[int, int]
Layers: TypeAlias = tuple[tuple[Comparator, ...], ...]


@lru_cache(maxsize=64)
def plan_sort(num_lines: int) -> Layers:
    """Plan a network that sorts all lines."""
    return _to_layers(merge_exchange(num_lines), num_lines)


@lru_cache(maxsize=64)
def plan_trim(num_lines: int, drop: int) -> Layers:
    """Plan a network that moves the ``drop`` smallest and largest values to the outer lines, in any order."""
    classes = [(line >= drop) + (line >= num_lines - drop) for line in range(num_lines)]
    candidates = _prune(merge_exchange(num_lines), classes), _peel_extremes(num_lines, drop)
    plans = (_to_layers(comparators, num_lines) for comparators in candidates)
    return min(plans, key=lambda layers: (sum(map(len, layers)), len(layers)))


@lru_cache(maxsize=64)
def plan_largest(num_lines: int, rank: int) -> Layers:
    """Plan a network that puts the largest and the (rank + 1)-th largest value on their lines of a full sort."""
    wanted = num_lines - 1 - rank
    classes = [(line >= wanted) + (line > wanted) + (line == num_lines - 1) for line in range(num_lines)]
    return _to_layers(_prune(merge_exchange(num_lines), classes), num_lines)


def _prune(comparators: Sequence[Comparator], classes: Sequence[Hashable]) -> list[Comparator]:
    """Remove the comparators of a sorting network that only reorder output lines of the same class."""
    unordered, kept = dict(enumerate(classes)), []
    for i, j in reversed(comparators):
        if i not in unordered or j not in unordered or unordered[i] != unordered[j]:
            kept.append((i, j))
            unordered.pop(i, None)
            unordered.pop(j, None)
    return kept[::-1]


def _peel_extremes(num_lines: int, drop: int) -> list[Comparator]:
    """Find the minimum and the maximum ``drop`` times, by tournaments of about 3n/2 comparators."""
    comparators = []
    for first in range(drop):
        lines = range(first, num_lines - first)
        comparators += [(lines[k], lines[-1 - k]) for k in range(len(lines) // 2)]
        # With an odd number of lines, the middle one enters the minimum's tournament first.
        size = (len(lines) + 1) // 2
        tournament = _plan_tournament(size)
        comparators += [(lines[i], lines[j]) for i, j in tournament]
        if len(lines) % 2 and size > 1:
            # The maximum's tournament does not wait for the middle line, which enters it last.
            tournament = [*_plan_tournament(size - 1), (0, size - 1)]
        comparators += [(lines[-1 - j], lines[-1 - i]) for i, j in tournament]
    return comparators


def _plan_tournament(size: int) -> list[Comparator]:
    """Plan the matches that move the winner of ``size`` lines to line 0."""
    matches = []
    while size > 1:
        matches += [(k, size - 1 - k) for k in range(size // 2)]
        size = (size + 1) // 2
    return matches


def _to_layers(comparators: Sequence[Comparator], num_lines: int) -> Layers:
    depths = [0] * num_lines
    layers: list[list[Comparator]] = []
    for i, j in comparators:
        depth = max(depths[i], depths[j])
        if depth == len(layers):
            layers.append([])
        layers[depth].append((i, j))
        depths[i] = depths[j] = depth + 1
    return tuple(map(tuple, layers))
