"""Federated averaging among a few non-IID sites, of which one may be Byzantine, with foedus's rules and attacks.

Shape suffixes: N sites, H honest sites, I images, B batch, D parameters.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
from foedus.errors import InvalidUpdate
from foedus.simulations.attacks import attack, label_flip
from foedus.simulations.datasets.images import CLASSES, Images, LabelledImages
from foedus.simulations.partitions import dirichlet
from foedus.simulations.partitions.partitioners import Indices

from .adaptive_attack import choose_direction, craft_update
from .small_network import Floats, LocalSteps, Network

RARE_CLASS = 1
SCORED_ROUNDS = 3  # scores are averaged over the last rounds, because single rounds fluctuate on non-IID data
ATTACKER_BATCH = 256
DIVERGED = 1e4  # a model with a larger weight counts as guessing

# Maps the updates and their example counts to the aggregate.
Rule = Callable[[Floats, list[int]], Floats]


@dataclass(frozen=True, slots=True)
class Schedule:
    """The length of a run and its local training.

    Attributes:
        records: If set, every site keeps this many of its images, so that DP-SGD gives all sites the same ε.
    """

    rounds: int
    local: LocalSteps
    records: int | None = None


@dataclass(frozen=True, slots=True)
class Scenario:
    """The sites' data and the attacker.

    Attributes:
        alpha: The concentration of the Dirichlet partition. If None, the data is IID except for ``RARE_CLASS``, which
            only the first site has, as a quarter of its images.
        attack: An attack's name, "label-flip", "adaptive", "absent" for an attacker that sends nothing, or None if all
            sites are honest.
        parameters: The attack's parameters. "adaptive" takes a ``goal``.
    """

    alpha: float | None
    attack: str | None = None
    parameters: tuple[tuple[str, float | str], ...] = ()


def train_federation(
    images: Images, num_sites: int, scenario: Scenario, rule: Rule, schedule: Schedule, seed: int
) -> float:
    """Return the test accuracy, or the recall of ``RARE_CLASS`` if only one site has it."""
    rng, attacker_rng = np.random.default_rng(seed).spawn(2)
    sites = _partition(images.train.labels_N, num_sites - bool(scenario.attack), scenario.alpha, schedule.records, rng)
    sizes = [len(site) for site in sites]
    network = Network(images.train.pixels_NP.shape[1])
    model_D, scores = network.initial(rng), []
    if attacks := scenario.attack not in (None, "absent"):
        sizes.append(sum(sizes) // len(sizes))
    attacker = _Attacker(scenario, network, images.train, schedule.local, sizes[-1], attacker_rng)
    scored_I = images.test.labels_N == RARE_CLASS if scenario.alpha is None else slice(None)
    for number in range(schedule.rounds):
        updates_ND = network.train(model_D, images.train, sites, schedule.local, rng)
        if attacks:
            updates_ND = np.vstack([updates_ND, attacker.craft(model_D, updates_ND, lambda rows: rule(rows, sizes))])
        try:
            model_D = model_D + rule(updates_ND, sizes)
        except InvalidUpdate:
            model_D = np.full_like(model_D, np.inf)
        if not np.abs(model_D).max() < DIVERGED:
            return 1 / CLASSES
        if number >= schedule.rounds - SCORED_ROUNDS:
            predicted_I = network.logits(model_D, images.test.pixels_NP[scored_I]).argmax(axis=1)
            scores.append(np.mean(predicted_I == images.test.labels_N[scored_I]))
    return float(np.mean(scores))


def _partition(
    labels_I: Indices, num_sites: int, alpha: float | None, records: int | None, rng: np.random.Generator
) -> list[Indices]:
    if alpha is None:
        sites = np.array_split(rng.permutation(np.flatnonzero(labels_I != RARE_CLASS)), num_sites)
        sites[0] = np.concatenate([sites[0], np.flatnonzero(labels_I == RARE_CLASS)[: len(sites[0]) // 3]])
    else:
        sites = dirichlet(labels_I, num_sites, rng, alpha, minimum=records or len(labels_I) // 300)
    return [rng.permutation(site)[:records] for site in sites]


class _Attacker:
    """A site with IID data that sees the honest updates."""

    def __init__(
        self,
        scenario: Scenario,
        network: Network,
        data: LabelledImages,
        local: LocalSteps,
        num_examples: int,
        rng: np.random.Generator,
    ) -> None:
        self.name, self.parameters = scenario.attack or "", dict(scenario.parameters)
        self.network, self.local, self.rng = network, local, rng
        self.site = rng.choice(len(data.labels_N), num_examples, replace=False)
        poisons = self.name in ("label-flip", "scaled-backdoor")
        self.data = replace(data, labels_N=label_flip(data.labels_N, CLASSES)) if poisons else data

    def craft(self, model_D: Floats, honest_HD: Floats, aggregate: Callable[[Floats], Floats]) -> Floats:
        if self.name == "adaptive":
            batch_B = self.rng.choice(self.site, ATTACKER_BATCH)
            batch = self.data.pixels_NP[batch_B], self.data.labels_N[batch_B]
            direction_D = choose_direction(str(self.parameters["goal"]), self.network, model_D, honest_HD, *batch)
            return craft_update(honest_HD, direction_D, aggregate)
        own_D = None
        if self.name in ("label-flip", "scaled-backdoor", "sign-flip"):
            own_D = self.network.train(model_D, self.data, [self.site], self.local, self.rng)[0]
            if self.name == "label-flip":
                return own_D
        send, seed = attack(self.name, **self.parameters), int(self.rng.integers(1 << 32))
        return send(honest_HD, 1, len(honest_HD) + 1, seed, own_D=own_D, layout=self.network.layout)[0]
