"""Cyclic weight transfer: one model moves from site to site.

A published benchmark trained each site's own copy instead.
"""

from __future__ import annotations

import numpy as np
from foedus.aggregators.gossip.mixing import create_gossip_method
from foedus.aggregators.gossip.state import JOINING, GossipState
from foedus.aggregators.gossip.topology import build_graph, choose_cyclic_site
from foedus.plan import Gossip

SETTINGS = Gossip(topology="cyclic")
SITES = ["a", "b", "c", "d"]
METHOD = create_gossip_method(SETTINGS)


def after(num_rounds, train, lost=()):
    """Where the model is, and what it is, when each site that has it trains it in turn."""
    states = dict.fromkeys(SITES, JOINING) | {choose_cyclic_site(SITES, 0, 1): GossipState(np.zeros(4, np.float32))}
    for round in range(1, num_rounds + 1):
        states = {
            site: state.apply_training(train(site, state.values_D)) if state.ready else state
            for site, state in states.items()
        }
        delivered = build_graph(SETTINGS, SITES, 0, round) if round not in lost else frozenset()
        parcels = {(one, other): METHOD.outgoing(states[one], other) for one, other in delivered}
        states = {
            me: METHOD.mix(state, {one: parcels[one, other] for one, other in delivered if other == me}, delivered, me)
            for me, state in states.items()
        }
    return next((site, state.values_D) for site, state in states.items() if state.ready)


def counting(site, values_D):
    return values_D + np.eye(4, dtype=np.float32)[SITES.index(site)]


def test_after_a_cycle_every_site_has_trained_the_one_model_once():
    place, values_D = after(4, counting)
    assert values_D.tolist() == [1, 1, 1, 1]
    assert place == choose_cyclic_site(SITES, 0, 5)
    assert after(12, counting)[1].tolist() == [3, 3, 3, 3]


def test_a_model_that_is_lost_on_the_way_is_where_it_was_and_goes_on_from_there():
    place, values_D = after(4, counting, lost=[2])
    assert values_D.sum() == 4
    assert place == choose_cyclic_site(SITES, 0, 5)


def test_the_last_sites_weigh_the_most():
    """Each moves the model half the way to what its own data want."""
    order = [choose_cyclic_site(SITES, 0, round) for round in (1, 2, 3, 4)]
    _, values_D = after(4, lambda site, values_D: (values_D + np.eye(4, dtype=np.float32)[SITES.index(site)]) / 2)
    assert [values_D[SITES.index(site)] for site in order] == [1 / 16, 1 / 8, 1 / 4, 1 / 2]
