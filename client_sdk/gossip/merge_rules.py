"""What a leader makes of the models of all: their exact mean, or what a rule makes of how far they have come.

Shape suffixes: N sites, V trainable values and then floating buffers, D the trainable ones, B the buffers, C counters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Protocol

import numpy as np
import numpy.typing as npt

from ...aggregators.aggregator import Aggregator
from ...aggregators.buffers import choose_buffer_combination, merge_counters, normalise_combination
from ...aggregators.compute.engine import combine_into
from ...aggregators.compute.rows import ArrayRows
from ...aggregators.gossip.means import merge_models
from ...aggregators.gossip.state import GossipMessage
from ...errors import InvalidUpdate, TooFewUpdates
from .arrays import Arrays


@dataclass(frozen=True, slots=True, eq=False)
class FullModel:
    """All of a model that sites change, on its way to a leader or back.

    Attributes:
        parcel: its values as they travel in gossip (``State.whole``); weight 0 of a site that has no model yet.
        counters_C: int64.
        num_examples: what the site has trained it on last.
    """

    payload: GossipMessage
    counters_C: npt.NDArray[np.int64]
    num_examples: int = 0

    def to_arrays(self) -> Arrays:
        """For a safetensors file."""
        return {**self.payload.arrays(), "counters": self.counters_C, "examples": np.array([self.num_examples])}

    @staticmethod
    def from_arrays(arrays: Arrays, num_values: int, num_counters: int) -> FullModel:
        """Read what ``arrays`` gave, from a site that may send anything.

        Raises:
            InvalidUpdate: a part is missing or of another form, or a value cannot be used.
        """
        parcel = GossipMessage.from_arrays(arrays, num_values)
        for name, length in {"counters": num_counters, "examples": 1}.items():
            part = arrays.get(name)
            if part is None or part.dtype != np.int64 or part.shape != (length,):
                raise InvalidUpdate(f"the model came without {length} whole numbers as {name}")
        num_examples = int(arrays["examples"][0])
        if (parcel.ready and not parcel.whole) or num_examples < 0:
            raise InvalidUpdate("a part of a model came, or a number of examples below 0")
        return FullModel(parcel, arrays["counters"], num_examples)


@dataclass(frozen=True, slots=True, eq=False)
class MergeResult:
    """What came of all models, and what each site's weighed in it.

    A rule that goes by the coordinate gives no weights: then those it has looked at have equal parts.
    """

    model: FullModel
    weights: Mapping[str, float]


class MergeRule(Protocol):
    """What a leader does with the models of all members."""

    @property
    def name(self) -> str:
        """As it is written down in the ledger."""
        ...

    def __call__(self, wholes: Mapping[str, FullModel], seed: int) -> MergeResult:
        """The model that all go on with; the same bytes of the same models.

        Args:
            wholes: by site; at least one has a model.
            seed: for what is drawn; no site can foresee it.
        """
        ...


@dataclass(frozen=True, slots=True)
class ExactMean:
    """Σ w_i x_i / Σ w_i over all sites, with which a gossip run ends; of each counter the largest."""

    name: ClassVar[str] = "mean"

    def __call__(self, wholes: Mapping[str, FullModel], seed: int) -> MergeResult:  # noqa: ARG002 (nothing is drawn)
        """As ``Combining``."""
        having = _having(wholes)
        counters_NC = np.stack([whole.counters_C for whole in having.values()])
        mean_V = merge_models({site: whole.payload for site, whole in having.items()})
        total = math.fsum(whole.payload.weight for whole in having.values())
        weights = {site: whole.payload.weight / total for site, whole in wholes.items()}
        return MergeResult(FullModel(GossipMessage(mean_V), counters_NC.max(axis=0)), weights)


@dataclass(frozen=True, slots=True, eq=False)
class AggregatorMerge:
    """The model that all have begun the round with, moved by what a rule makes of their updates.

    Buffers and counters, at which no rule looks, become what a server makes of them.

    Attributes:
        aggregator: one that needs no reference beside the updates.
        base: the model before the round.
        num_trainable: D.
    """

    aggregator: Aggregator
    base: FullModel
    num_trainable: int

    @property
    def name(self) -> str:
        """The rule's."""
        return self.aggregator.name

    def __call__(self, wholes: Mapping[str, FullModel], seed: int) -> MergeResult:
        """As ``Combining``.

        Raises:
            TooFewUpdates, TooFewExamples, InvalidUpdate: nothing can be made of them by this rule.
        """
        having, base_V = _having(wholes), self.base.payload.values_K
        sites = sorted(having)
        moved_NV = np.stack([having[site].payload.values_K - base_V for site in sites])
        moved_ND, moved_NB = np.split(moved_NV, [self.num_trainable], axis=1)
        num_examples_N = [having[site].num_examples for site in sites]
        decision = self.aggregator.decide(ArrayRows(moved_ND), num_examples_N, seed=seed)
        others = choose_buffer_combination(self.aggregator, decision, len(sites))
        moved_V = np.zeros_like(base_V)
        combine_into(moved_V[: self.num_trainable], ArrayRows(moved_ND), decision.combination)
        if mean := normalise_combination(others, len(sites)):
            combine_into(moved_V[self.num_trainable :], ArrayRows(moved_NB), mean)
        counters_UC = np.array([having[sites[place]].counters_C for place in others.used])
        whole = FullModel(GossipMessage(base_V + moved_V), merge_counters(self.base.counters_C, counters_UC, others))
        weights_N = decision.weights_N
        if weights_N is None:
            weights_N = np.isin(np.arange(len(sites)), decision.selected) / len(decision.selected)
        return MergeResult(whole, dict.fromkeys(wholes, 0.0) | dict(zip(sites, weights_N.tolist(), strict=True)))


def _having(wholes: Mapping[str, FullModel]) -> dict[str, FullModel]:
    having = {site: whole for site, whole in wholes.items() if whole.payload.ready}
    if not having:
        raise TooFewUpdates("no site has a model")
    return having
