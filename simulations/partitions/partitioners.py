"""Dataset partitioners, which assign every example to exactly one site.

A partitioner returns each site's example indices and is deterministic given the generator's state. It raises
``ConfigError`` if there are too few examples or a parameter is out of range.

Shape suffixes: N examples, F features.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError

Indices: TypeAlias = npt.NDArray[np.int64]

MAX_DRAWS = 1000  # attempts at a Dirichlet split that gives every site its minimum


def iid(num_examples: int, num_sites: int, rng: np.random.Generator) -> list[Indices]:
    """Split examples uniformly at random into ``num_sites`` parts whose sizes differ by at most one."""
    _require_enough(num_examples, num_sites, 1)
    return np.array_split(rng.permutation(num_examples), num_sites)


def shards(labels_N: npt.ArrayLike, num_sites: int, rng: np.random.Generator, per_site: int = 2) -> list[Indices]:
    """Sort examples by label, cut them into equal shards, and give each site ``per_site`` random shards.

    This is the pathological non-IID split of McMahan et al. 2017, section 3: by default most sites see two classes.
    """
    ordered_N = np.argsort(np.asarray(labels_N), kind="stable")
    _require_enough(len(ordered_N), num_sites, per_site)
    all_shards = np.array_split(ordered_N, num_sites * per_site)
    assignment = rng.permutation(len(all_shards)).reshape(num_sites, per_site)
    return [np.concatenate([all_shards[shard] for shard in site_shards]) for site_shards in assignment]


def dirichlet(
    labels_N: npt.ArrayLike, num_sites: int, rng: np.random.Generator, alpha: float, minimum: int = 10
) -> list[Indices]:
    """Split each class among the sites in proportions drawn from Dirichlet(α) (Yurochkin et al. 2019).

    Args:
        labels_N: The label of each example.
        num_sites: The number of sites.
        rng: The random generator.
        alpha: The concentration. At 0.1 each site sees few classes, and 100 is close to IID.
        minimum: The minimum number of examples per site. The split is redrawn up to 1,000 times to meet it.
    """
    _require_positive(alpha)
    labels_N = np.asarray(labels_N)
    _require_enough(len(labels_N), num_sites, minimum)
    for _ in range(MAX_DRAWS):
        sites: list[list[Indices]] = [[] for _ in range(num_sites)]
        for label in np.unique(labels_N):
            class_indices = rng.permutation(np.flatnonzero(labels_N == label))
            cuts = np.cumsum(rng.dirichlet(np.full(num_sites, alpha)))[:-1] * len(class_indices)
            for site, part in zip(sites, np.split(class_indices, cuts.astype(np.int64)), strict=True):
                site.append(part)
        joined = [np.concatenate(site) for site in sites]
        if min(map(len, joined)) >= minimum:
            return joined
    raise ConfigError(
        f"{MAX_DRAWS} Dirichlet draws with alpha = {alpha:g} have left some of {num_sites} sites below {minimum} "
        "examples",
        hint="raise alpha, or lower the minimum or the number of sites",
    )


def quantities(
    num_examples: int, num_sites: int, rng: np.random.Generator, alpha: float, minimum: int = 1
) -> list[Indices]:
    """Split examples with quantity skew: IID labels, but site sizes drawn from Dirichlet(α).

    Each site first receives ``minimum`` examples. See Li et al. 2022 (NIID-Bench).
    """
    _require_positive(alpha)
    _require_enough(num_examples, num_sites, minimum)
    free = num_examples - num_sites * minimum
    cuts = (np.cumsum(rng.dirichlet(np.full(num_sites, alpha)))[:-1] * free).astype(np.int64)
    return np.split(rng.permutation(num_examples), cuts + minimum * np.arange(1, num_sites))


def by_key(keys_N: npt.ArrayLike) -> dict[str, Indices]:
    """Group examples by a natural key, such as the hospital or speaker, into one site per key in sorted order."""
    keys, inverse_N = np.unique(np.asarray(keys_N), return_inverse=True)
    return {str(key): np.flatnonzero(inverse_N == number) for number, key in enumerate(keys)}


def name_sites(sites: Sequence[Indices]) -> dict[str, Indices]:
    """Name the parts "site-01", "site-02", ..., zero-padded so that the names sort in order."""
    width = len(str(len(sites)))
    return {f"site-{number:0{width}}": indices for number, indices in enumerate(sites, 1)}


def with_noise(
    features_NF: npt.NDArray[np.float32], sites: Sequence[Indices], rng: np.random.Generator, sigma: float
) -> npt.NDArray[np.float32]:
    """Return a copy of the features with feature skew: site i of S (from 1) gets noise N(0, σ i / S).

    As in NIID-Bench (Li et al. 2022, section IV-B), ``sigma`` is a variance. ``sites`` holds each site's indices.
    """
    if not sigma >= 0:
        raise ConfigError(f"sigma is {sigma}, expected 0 or more")
    noisy_NF = features_NF.copy()
    for number, indices in enumerate(sites, 1):
        deviation = np.float32(np.sqrt(sigma * number / len(sites)))
        noisy_NF[indices] += deviation * rng.standard_normal((len(indices), *features_NF.shape[1:]), np.float32)
    return noisy_NF


def _require_enough(num_examples: int, num_sites: int, each: int) -> None:
    if num_sites < 1:
        raise ConfigError(f"there are {num_sites} sites in the partition, expected 1 or more")
    if num_examples < num_sites * each:
        raise ConfigError(f"{num_examples} examples are too few for {num_sites} sites with {each} or more each")


def _require_positive(alpha: float) -> None:
    if not alpha > 0:
        raise ConfigError(f"alpha is {alpha}, expected more than 0")
