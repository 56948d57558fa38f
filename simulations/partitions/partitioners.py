"""Ways to share examples among sites, as published: every example goes to exactly one site.

Each function returns the indices of every site's examples; the same generator state gives the same.

Shape suffixes: N examples, F features.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError

Indices: TypeAlias = npt.NDArray[np.int64]

MAX_DRAWS = 1000


def iid(num_examples: int, num_sites: int, rng: np.random.Generator) -> list[Indices]:
    """Every site has as many examples, but for one, drawn at random.

    Raises:
        ConfigError: there are fewer examples than sites.
    """
    _require(num_examples, num_sites, 1)
    return np.array_split(rng.permutation(num_examples), num_sites)


def shards(labels_N: npt.ArrayLike, num_sites: int, rng: np.random.Generator, per_site: int = 2) -> list[Indices]:
    """The examples in the order of their labels, cut into equal shards, of which every site draws ``per_site``.

    With two shards most sites know two classes (McMahan et al. 2017, section 3).

    Raises:
        ConfigError: there are fewer examples than shards.
    """
    ordered_N = np.argsort(np.asarray(labels_N), kind="stable")
    _require(len(ordered_N), num_sites, per_site)
    cut = np.array_split(ordered_N, num_sites * per_site)
    drawn = rng.permutation(len(cut)).reshape(num_sites, per_site)
    return [np.concatenate([cut[shard] for shard in of_site]) for of_site in drawn]


def dirichlet(
    labels_N: npt.ArrayLike, num_sites: int, rng: np.random.Generator, alpha: float, minimum: int = 10
) -> list[Indices]:
    """Each class is shared out in proportions drawn from Dirichlet(α) (Yurochkin et al. 2019).

    With α = .1 a site knows few classes, with 100 all are alike. Drawn again until every site has ``minimum`` examples.

    Raises:
        ConfigError: α is not positive, or no draw leaves every site its minimum.
    """
    _require_positive(alpha)
    labels_N = np.asarray(labels_N)
    _require(len(labels_N), num_sites, minimum)
    for _ in range(MAX_DRAWS):
        sites: list[list[Indices]] = [[] for _ in range(num_sites)]
        for label in np.unique(labels_N):
            of_label = rng.permutation(np.flatnonzero(labels_N == label))
            cuts = np.cumsum(rng.dirichlet(np.full(num_sites, alpha)))[:-1] * len(of_label)
            for site, part in zip(sites, np.split(of_label, cuts.astype(np.int64)), strict=True):
                site.append(part)
        joined = [np.concatenate(site) for site in sites]
        if min(map(len, joined)) >= minimum:
            return joined
    raise ConfigError(
        f"{MAX_DRAWS} draws with alpha = {alpha:g} have left some of {num_sites} sites below {minimum} examples",
        hint="raise alpha, or lower the minimum or the number of sites",
    )


def quantities(
    num_examples: int, num_sites: int, rng: np.random.Generator, alpha: float, minimum: int = 1
) -> list[Indices]:
    """Sites are alike but for their sizes, whose proportions are drawn from Dirichlet(α) (Li et al. 2022, NIID-Bench).

    Every site has ``minimum`` examples beforehand.

    Raises:
        ConfigError: α is not positive, or there are too few examples.
    """
    _require_positive(alpha)
    _require(num_examples, num_sites, minimum)
    free = num_examples - num_sites * minimum
    cuts = (np.cumsum(rng.dirichlet(np.full(num_sites, alpha)))[:-1] * free).astype(np.int64)
    return np.split(rng.permutation(num_examples), cuts + minimum * np.arange(1, num_sites))


def by_key(keys_N: npt.ArrayLike) -> dict[str, Indices]:
    """Each key's examples are a site's, in the order of the keys: the hospital, the speaking role."""
    keys, inverse_N = np.unique(np.asarray(keys_N), return_inverse=True)
    return {str(key): np.flatnonzero(inverse_N == number) for number, key in enumerate(keys)}


def name_sites(sites: Sequence[Indices]) -> dict[str, Indices]:
    """The sites by the names "site-01", "site-02", …, whose order is theirs."""
    width = len(str(len(sites)))
    return {f"site-{number:0{width}}": indices for number, indices in enumerate(sites, 1)}


def with_noise(
    features_NF: npt.NDArray[np.float32], sites: Sequence[Indices], rng: np.random.Generator, sigma: float
) -> npt.NDArray[np.float32]:
    """The features as each site's own instruments see them: site i of S adds noise N(0, σ i / S), for i from 1.

    The feature shift of NIID-Bench (Li et al. 2022, section IV-B); σ is the variance, as there.

    Raises:
        ConfigError: σ is negative.
    """
    if not sigma >= 0:
        raise ConfigError(f"sigma is {sigma}, expected 0 or more")
    seen_NF = features_NF.copy()
    for number, indices in enumerate(sites, 1):
        deviation = np.float32(np.sqrt(sigma * number / len(sites)))
        seen_NF[indices] += deviation * rng.standard_normal((len(indices), *features_NF.shape[1:]), np.float32)
    return seen_NF


def _require(num_examples: int, num_sites: int, each: int) -> None:
    if num_sites < 1:
        raise ConfigError(f"there are {num_sites} sites to share examples among, expected 1 or more")
    if num_examples < num_sites * each:
        raise ConfigError(f"{num_examples} examples are too few for {num_sites} sites with {each} or more each")


def _require_positive(alpha: float) -> None:
    if not alpha > 0:
        raise ConfigError(f"alpha is {alpha}, expected more than 0")
