"""Dataset partitioners: each example goes to one site, and each kind of non-IID skew matches known answers."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt
import pytest
from foedus.errors import ConfigError
from foedus.simulations.partitions import Holdings, by_key, dirichlet, iid, quantities, shards, with_noise
from hypothesis import given
from hypothesis import strategies as st

Sites = Sequence[npt.NDArray[np.int64]]
LABELS_N = np.repeat(np.arange(10), 60)


def rng(seed: int = 0) -> np.random.Generator:
    return np.random.default_rng(seed)


PARTITIONS: dict[str, Callable[[npt.NDArray[np.int64], int, np.random.Generator], Sites]] = {
    "iid": lambda labels_N, sites, draw: iid(len(labels_N), sites, draw),
    "shards": lambda labels_N, sites, draw: shards(labels_N, sites, draw),
    "dirichlet": lambda labels_N, sites, draw: dirichlet(labels_N, sites, draw, alpha=1, minimum=1),
    "quantities": lambda labels_N, sites, draw: quantities(len(labels_N), sites, draw, alpha=0.5),
    "by_key": lambda labels_N, _sites, _draw: list(by_key(labels_N).values()),
}


@pytest.mark.sample("iid")
@pytest.mark.parametrize("name", PARTITIONS)
@given(labels=st.lists(st.integers(0, 3), min_size=40, max_size=80), sites=st.integers(1, 8), seed=st.integers(0, 99))
def test_every_example_goes_to_one_site_and_a_seed_gives_the_same(
    name: str, labels: list[int], sites: int, seed: int
) -> None:
    first, again = (PARTITIONS[name](np.array(labels), sites, rng(seed)) for _ in range(2))
    assert sorted(np.concatenate(first).tolist()) == list(range(len(labels)))
    assert all(len(site) for site in first)
    assert all(np.array_equal(one, other) for one, other in zip(first, again, strict=True))


def test_two_shards_are_two_classes_at_the_most() -> None:
    held = Holdings.of(LABELS_N, shards(LABELS_N, 10, rng()))
    assert held.sizes_S.tolist() == [60] * 10
    assert (np.count_nonzero(held.counts_SC, axis=1) <= 2).all()
    assert held.mean_distance >= 0.8


def test_alpha_says_how_much_labels_differ() -> None:
    distances = [Holdings.of(LABELS_N, dirichlet(LABELS_N, 10, rng(), alpha)).mean_distance for alpha in (0.1, 1, 1000)]
    assert distances[0] > 0.6 > distances[1] > 0.2 > 0.05 > distances[2]


def test_quantities_differ_and_labels_hardly() -> None:
    held = Holdings.of(LABELS_N, quantities(len(LABELS_N), 5, rng(), alpha=0.5, minimum=20))
    assert held.sizes_S.min() >= 20
    assert held.sizes_S.max() > 3 * held.sizes_S.min()


def test_a_key_names_its_site() -> None:
    parts = by_key(["b", "a", "b"])
    assert {name: part.tolist() for name, part in parts.items()} == {"a": [1], "b": [0, 2]}


def test_each_site_has_noise_of_its_own_strength() -> None:
    sites = iid(40_000, 4, rng())
    seen_NF = with_noise(np.zeros((40_000, 2), np.float32), sites, rng(), sigma=4.0)
    assert [seen_NF[site].var() for site in sites] == pytest.approx([1, 2, 3, 4], rel=0.05)


def test_distances_by_hand() -> None:
    held = Holdings.of([0, 0, 1, 1], [np.array([0, 1]), np.array([2]), np.array([3])])
    assert held.distances_S.tolist() == [0.5, 0.5, 0.5]
    assert Holdings.of([0, 0, 1, 1], [np.array([0, 2]), np.array([1, 3])]).mean_distance == 0


def test_who_holds_what_can_be_seen() -> None:
    held = Holdings.of(["<x>", "y", "y"], {"north & south": np.array([0, 1]), "east": np.array([2])})
    assert held.text().splitlines()[1:] == [
        "north & south  2         0.17      ████",
        "east           1         0.33        ██",
    ]
    picture = held.svg()
    assert picture.count("<circle") == 3
    assert "<title>north &amp; south: 1 of class &lt;x&gt;</title>" in picture


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: iid(3, 4, rng()), "3 examples are too few for 4 sites with 1 or more each"),
        (lambda: iid(3, 0, rng()), "there are 0 sites"),
        (lambda: shards([0, 1, 2], 2, rng()), "3 examples are too few for 2 sites with 2"),
        (lambda: dirichlet(LABELS_N, 5, rng(), alpha=0), "alpha is 0, expected more than 0"),
        (lambda: dirichlet(LABELS_N, 12, rng(), alpha=1e-3, minimum=50), "have left some of 12 sites below 50"),
        (lambda: with_noise(np.zeros((1, 1), np.float32), [], rng(), -1), "sigma is -1"),
    ],
)
def test_what_cannot_be_shared_is_refused(make: Callable[[], object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()
