"""Gossip in this process: every site has a model of its own, and whatever is sent arrives."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from ...aggregators.gossip.means import merge_models
from ...aggregators.gossip.mixing import create_gossip_method, simulate_exchange
from ...aggregators.gossip.state import JOINING, GossipState
from ...aggregators.gossip.topology import build_graph, choose_cyclic_site
from ...client_sdk.gossip.model_store import flatten_model, unflatten_model
from ...client_sdk.task import LocalResult
from ...modelfile import Model
from ...plan import Plan
from ...server.validation import validate_gossip_plan


@dataclass(frozen=True, slots=True, eq=False)
class RoundModels:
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


def gossip_rounds(plan: Plan, initial: Model, sites: Sequence[str], train: Training) -> Iterator[RoundModels]:
    """Every site trains, sends and mixes, as the plan's table ``gossip`` says; its topology is not "leader".

    Raises:
        ConfigError: the plan cannot be done by gossip.
    """
    validate_gossip_plan(plan)
    settings = plan.gossip
    assert settings is not None  # noqa: S101  (it is a gossip plan)
    if settings.mixing == "masked":  # to the same mean, where nothing is lost
        settings = settings.model_copy(update={"mixing": "average"})
    method = create_gossip_method(settings)
    states = dict.fromkeys(sites, GossipState(flatten_model(initial)))
    if settings.topology == "cyclic":
        states = dict.fromkeys(sites, JOINING) | {
            choose_cyclic_site(sites, plan.seed, 1): GossipState(flatten_model(initial))
        }
    counters = dict.fromkeys(sites, initial.counters_C)
    for number in range(1, plan.rounds + 1):
        models = {
            site: unflatten_model(initial, state, counters[site]) for site, state in states.items() if state.ready
        }
        for site, result in train(models, number).items():
            states[site], counters[site] = (
                states[site].apply_training(flatten_model(result.model)),
                result.model.counters_C,
            )
        states = simulate_exchange(method, states, build_graph(settings, sites, plan.seed, number))
        mean = GossipState(merge_models({site: state.whole for site, state in states.items()}))
        common = unflatten_model(initial, mean, np.max(list(counters.values()), axis=0))
        if settings.unites and number == plan.rounds:
            yield RoundModels(common, dict.fromkeys(sites, common))
        else:
            own = {
                site: unflatten_model(initial, state, counters[site]) for site, state in states.items() if state.ready
            }
            yield RoundModels(common, own)
