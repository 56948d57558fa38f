from __future__ import annotations

import numpy as np
import pytest
from foedus.aggregators.gossip.choco import Choco
from foedus.aggregators.gossip.mixing import create_gossip_method, mix_if_finite, simulate_exchange
from foedus.aggregators.gossip.state import JOINING, GossipMessage, GossipState
from foedus.aggregators.gossip.topology import build_graph
from foedus.plan import Gossip
from gossip_rounds import lossy, models_of, names, states_of
from hypothesis import given, settings
from hypothesis import strategies as st

RING = Gossip(topology="ring")


@pytest.mark.slow
def test_a_tenth_of_the_values_is_enough_where_compressing_models_is_not() -> None:
    states = states_of(np.random.default_rng(0).standard_normal((8, 100)))
    plain_ND = models_of(states)
    mean_D, before = plain_ND.mean(axis=0), np.linalg.norm(plain_ND - plain_ND.mean(axis=0))
    for _ in range(700):
        states = simulate_exchange(Choco(0.1, 0.25), states, build_graph(RING, states, 0, 1))
        sent_ND = np.where(np.abs(plain_ND) >= np.sort(np.abs(plain_ND))[:, -10:-9], plain_ND, 0)
        plain_ND = plain_ND + (np.roll(sent_ND, 1, 0) + np.roll(sent_ND, -1, 0) - 2 * sent_ND) / 3
    assert np.linalg.norm(models_of(states) - mean_D) / before < 1e-9
    assert 0.2 < np.linalg.norm(plain_ND - mean_D) / before < 0.4


@pytest.mark.sample("full-0.02")
@pytest.mark.parametrize(("topology", "share"), [("full", 0.02), ("full", 0.2), ("torus", 0.1), ("ring", 0.5)])
def test_models_come_together_by_the_default_step(topology: str, share: float) -> None:
    plan = Gossip.model_validate({"topology": topology, "mixing": "choco", "compression": share})
    states = states_of(np.random.default_rng(0).standard_normal((9, 100)))
    before = models_of(states).std(axis=0).mean()
    for _ in range(int(6 / share)):
        states = simulate_exchange(create_gossip_method(plan), states, build_graph(plan, states, 0, 1))
    assert models_of(states).std(axis=0).mean() < before / 5


@settings(max_examples=25)
@given(st.integers(0, 2**32))
def test_neighbours_know_the_same_of_each_other_whatever_happens(seed: int) -> None:
    """Deliveries fail, members leave and come back with their old state, or without any."""
    chance, method = np.random.default_rng(seed), Choco(0.25, 0.25)
    states, agreed = states_of(chance.standard_normal((7, 8)).astype(np.float32)), 0
    for round in range(1, 25):
        there = {
            name: JOINING if chance.random() < 0.03 else states[name] for name in names(7) if chance.random() < 0.8
        }
        delivered = lossy(build_graph(RING, there, 0, round), 0.2, chance)
        states |= simulate_exchange(method, there, delivered)
        for one, other in delivered:
            if (other, one) in delivered:
                link, answer = states[one].links.get(other), states[other].links.get(one)
                assert (link is None) == (answer is None)
                if link and answer:
                    agreed += 1
                    assert link.exchanges == answer.exchanges
                    np.testing.assert_array_equal(link.mine_D, answer.theirs_D)
    assert agreed > 20


def test_a_lost_state_costs_whole_models_twice() -> None:
    method = Choco(0.1, 0.1)
    states = states_of(np.random.default_rng(0).standard_normal((4, 50)))
    graph = build_graph(RING, states, 0, 1)
    sizes = []
    for round in range(8):
        if round == 3:
            states["site-001"] = JOINING
        sizes.append(len(method.outgoing(states["site-002"], "site-001").values_K))
        states = simulate_exchange(method, states, graph)
    assert sizes == [50, 5, 5, 5, 50, 50, 5, 5]  # once for it to begin with, once for both to know


def test_an_older_state_put_back_is_noticed() -> None:
    method = Choco(0.1, 0.1)
    states = states_of(np.random.default_rng(0).standard_normal((4, 50)))
    graph = build_graph(RING, states, 0, 1)
    backup = states = simulate_exchange(method, states, graph)
    for _ in range(3):
        states = simulate_exchange(method, states, graph)
    states = simulate_exchange(method, states | {"site-001": backup["site-001"]}, graph)
    assert states["site-001"].links.keys() == set()  # neither knows what the other builds on
    assert states["site-002"].links.keys() == {"site-003"}
    states = simulate_exchange(method, states, graph)
    np.testing.assert_array_equal(
        states["site-001"].links["site-002"].mine_D, states["site-002"].links["site-001"].theirs_D
    )


def test_byzantine_neighbour_cannot_make_model_infinite() -> None:
    """Each of its parcels is finite, and their aggregate overflows."""
    method, huge = Choco(0.5, 0.5), float(np.finfo(np.float32).max)
    state, both = GossipState(np.zeros(4, np.float32)), frozenset({("a", "eve"), ("eve", "a")})
    for chosen_D, exchanges in ((None, 0), (np.array([True, True, False, False]), 1)):
        parcel = GossipMessage(np.full(4 - 2 * exchanges, huge, np.float32), chosen_D=chosen_D, exchanges=exchanges)
        state = mix_if_finite(method, state, {"eve": parcel}, both, "a")
    assert np.isfinite(state.values_D).all()
    assert method.outgoing(state, "eve").exchanges == 1  # so that both begin anew


def test_a_neighbour_not_heard_of_is_forgotten() -> None:
    method = Choco(0.5, 0.5)
    states = states_of(np.zeros((2, 4)))
    both = frozenset({("site-000", "site-001"), ("site-001", "site-000")})
    states = simulate_exchange(method, states, both)
    for _ in range(16):
        states = simulate_exchange(method, states, frozenset())
    assert list(states["site-000"].links) == ["site-001"]
    assert not simulate_exchange(method, states, frozenset())["site-000"].links


def test_state_and_links_are_stored_as_arrays() -> None:
    states = states_of(np.random.default_rng(0).standard_normal((3, 9)).astype(np.float32))
    state = simulate_exchange(Choco(0.5, 0.5), states, build_graph(RING, states, 0, 1))["site-000"]
    again = GossipState.from_arrays(state.arrays())
    assert again.arrays().keys() == state.arrays().keys()
    assert all((again.arrays()[key] == value).all() for key, value in state.arrays().items())
    assert again.links["site-001"].exchanges == 1
