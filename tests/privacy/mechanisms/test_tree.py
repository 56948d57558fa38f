"""Tree aggregation (DP-FTRL): the noise nodes of each round, and the sensitivity to one site."""

from __future__ import annotations

import json
from collections import Counter
from itertools import combinations, pairwise
from pathlib import Path

import pytest
from foedus.privacy.mechanisms.tree import noise_increment, prefix_nodes, sensitivity

VECTORS = json.loads((Path(__file__).parents[1] / "accounting" / "federated.json").read_text())["matrix_mechanisms"]


def test_the_sum_of_all_rounds_has_the_noise_of_few_nodes() -> None:
    noise: Counter[int] = Counter()
    for round in range(1, 130):
        noise.update(noise_increment(round))
        left = {node for node, times in noise.items() if times}
        assert left == prefix_nodes(round)
        assert all(noise[node] == 1 for node in left)
        assert len(left) == round.bit_count()


def test_no_round_needs_noise_that_was_forgotten() -> None:
    kept: set[int] = set()
    for round in range(1, 130):
        assert set(noise_increment(round)) <= kept | {round}
        kept = set(prefix_nodes(round))


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: str(vector["n"]))
def test_who_takes_part_once_adds_what_is_published(vector: dict[str, float]) -> None:
    assert sensitivity(int(vector["n"]), int(vector["n"])) == pytest.approx(vector["tree_sensitivity"], abs=1e-6)


@pytest.mark.parametrize("rounds", [1, 5, 8, 11])
@pytest.mark.parametrize("separation", [1, 2, 3, 5])
def test_no_way_of_taking_part_adds_more(rounds: int, separation: int) -> None:
    """A node that covers c of a site's parts moves by c at most."""
    worst = 0
    for number in range(rounds + 1):
        for parts in combinations(range(1, rounds + 1), number):
            if all(later - earlier >= separation for earlier, later in pairwise(parts)):
                covered = [sum(node - (node & -node) < part <= node for part in parts) for node in range(1, rounds + 1)]
                worst = max(worst, sum(count**2 for count in covered))
    assert worst <= sensitivity(rounds, separation) ** 2 * (1 + 1e-12) <= 3 * worst
