"""Gossip in this process: every site has a model of its own, and whatever is sent arrives."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from ...aggregators.gossip.means import united
from ...aggregators.gossip.mixing import exchanged, mixing
from ...aggregators.gossip.state import JOINING, State
from ...aggregators.gossip.topology import planned, visited
from ...client_sdk.gossip.model_store import model_of, values_of
from ...client_sdk.task import LocalResult
from ...modelfile import Model
from ...plan import Plan
from ...server.validation import require_gossipable


@dataclass(frozen=True, slots=True, eq=False)
class Models:
    """What a round leaves.

    Attributes:
        common: the model of all; under gossip the mean of their models, which all take over after the last round.
        own: what each site has and measures.
    """

    common: Model
    own: Mapping[str, Model]


class Training(Protocol):
    """What sites do in a round."""

    def __call__(self, models: Mapping[str, Model], number: int) -> Mapping[str, LocalResult]:
        """Each trains from its model, in the round of this number."""
        ...


def gossip_rounds(plan: Plan, initial: Model, sites: Sequence[str], train: Training) -> Iterator[Models]:
    """Every site trains, sends and mixes, as the plan's table ``gossip`` says; its topology is not "leader".

    Raises:
        ConfigError: the plan cannot be done by gossip.
    """
    require_gossipable(plan)
    settings = plan.gossip
    assert settings is not None  # noqa: S101  (it is a gossip plan)
    if settings.mixing == "masked":  # to the same mean, where nothing is lost
        settings = settings.model_copy(update={"mixing": "average"})
    method = mixing(settings)
    states = dict.fromkeys(sites, State(values_of(initial)))
    if settings.topology == "cyclic":
        states = dict.fromkeys(sites, JOINING) | {visited(sites, plan.seed, 1): State(values_of(initial))}
    counters = dict.fromkeys(sites, initial.counters_C)
    for number in range(1, plan.rounds + 1):
        models = {site: model_of(initial, state, counters[site]) for site, state in states.items() if state.ready}
        for site, result in train(models, number).items():
            states[site], counters[site] = states[site].trained(values_of(result.model)), result.model.counters_C
        states = exchanged(method, states, planned(settings, sites, plan.seed, number))
        mean = State(united({site: state.whole for site, state in states.items()}))
        common = model_of(initial, mean, np.max(list(counters.values()), axis=0))
        if settings.unites and number == plan.rounds:
            yield Models(common, dict.fromkeys(sites, common))
        else:
            own = {site: model_of(initial, state, counters[site]) for site, state in states.items() if state.ready}
            yield Models(common, own)
