from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from foedus.aggregators.gossip.averaging import EpidemicAverage, MetropolisAverage, PushSum
from foedus.aggregators.gossip.clipped import ClippedGossip
from foedus.aggregators.gossip.means import merge_models
from foedus.aggregators.gossip.mixing import GossipMethod, create_gossip_method, simulate_exchange
from foedus.aggregators.gossip.state import JOINING, GossipState
from foedus.aggregators.gossip.topology import build_graph
from foedus.plan import Gossip
from gossip_rounds import lossy, models_of, names, states_of
from hypothesis import given
from hypothesis import strategies as st

RING = Gossip(topology="ring")


def apart(states: dict[str, GossipState]) -> float:
    """How far models are from their mean, root mean square."""
    return float(models_of(states).std(axis=0).mean())


@given(st.sampled_from(["average", "choco", "push-sum"]), st.integers(2, 9), st.integers(0, 2**32), st.floats(0, 1))
def test_no_loss_takes_anything_from_the_mean(name: str, count: int, seed: int, share: float) -> None:
    chance, method = (
        np.random.default_rng(seed),
        create_gossip_method(Gossip.model_validate({"mixing": name, "compression": 0.5})),
    )
    states = states_of(chance.standard_normal((count, 4)))
    mean_D = models_of(states).mean(axis=0)
    for round in range(1, 6):
        settings = RING if name != "push-sum" else Gossip(topology="random-peer", peers=2, mixing="push-sum")
        states = simulate_exchange(method, states, lossy(build_graph(settings, states, seed, round), share, chance))
        np.testing.assert_allclose(
            merge_models({name: state.whole for name, state in states.items()}), mean_D, atol=1e-12
        )
        assert sum(state.weight for state in states.values()) == pytest.approx(count)


@given(st.integers(2, 9), st.integers(0, 2**32), st.floats(0, 1))
def test_who_leaves_takes_nothing_along(count: int, seed: int, share: float) -> None:
    chance = np.random.default_rng(seed)
    there = states_of(chance.standard_normal((count, 4)))
    mean_D = models_of(there).mean(axis=0)
    settings = Gossip(topology="random-peer", peers=2, mixing="push-sum")
    for round in range(1, 4):
        leaving = {name for name in there if chance.random() < 0.3}
        sent = lossy(build_graph(settings, there, seed, round), share, chance)
        delivered = frozenset((sender, receiver) for sender, receiver in sent if receiver not in leaving)
        left = frozenset(sender for sender, _ in delivered if sender in leaving)  # of the others nothing has arrived
        there = simulate_exchange(create_gossip_method(settings, left=left), there, delivered)
        assert left == {name for name, state in there.items() if not state.ready}
        there = {name: state for name, state in there.items() if name not in left}
        np.testing.assert_allclose(
            merge_models({name: state.whole for name, state in there.items()}), mean_D, atol=1e-12
        )
        assert sum(state.weight for state in there.values()) == pytest.approx(count)


@pytest.mark.parametrize("name", ["average", "epidemic", "push-sum", "choco", "clipped"])
def test_names_mean_nothing_to_the_maths(name: str) -> None:
    chance, method = (
        np.random.default_rng(3),
        create_gossip_method(Gossip.model_validate({"mixing": name, "topology": "torus"})),
    )
    states = states_of(chance.standard_normal((6, 5)))
    graph = build_graph(Gossip(topology="random-regular", degree=3), states, 0, 1)
    called = dict(zip(states, chance.permutation(names(6)).tolist(), strict=True))
    renamed = {called[name]: state for name, state in states.items()}
    for _ in range(3):
        states = simulate_exchange(method, states, graph)
        renamed = simulate_exchange(method, renamed, frozenset((called[one], called[other]) for one, other in graph))
        for name, state in states.items():
            np.testing.assert_allclose(renamed[called[name]].values_D, state.values_D, atol=1e-12)


def test_one_peer_is_enough_for_the_exact_mean() -> None:
    states = states_of(np.random.default_rng(0).standard_normal((32, 3)))
    mean_D = models_of(states).mean(axis=0)
    for round in range(1, 6):
        assert apart(states) > 1e-3
        states = simulate_exchange(
            MetropolisAverage(), states, build_graph(Gossip(topology="one-peer-exponential"), states, 0, round)
        )
    np.testing.assert_allclose(models_of(states), np.tile(mean_D, (32, 1)), atol=1e-14)


def test_where_all_average_all_models_are_the_same_bytes() -> None:
    states = states_of(np.random.default_rng(0).standard_normal((7, 1000)).astype(np.float32))
    states = simulate_exchange(MetropolisAverage(), states, build_graph(Gossip(topology="full"), states, 0, 1))
    assert len({state.values_D.tobytes() for state in states.values()}) == 1
    assert states["site-000"].values_D.dtype == np.float32


@pytest.mark.parametrize(("peers", "factor"), [(1, 0.62), (2, 0.41), (4, 0.23)])
def test_how_fast_rumours_agree(peers: int, factor: float) -> None:
    states = states_of(np.random.default_rng(peers).standard_normal((64, 200)))
    settings = Gossip(topology="random-peer", peers=peers, mixing="epidemic")
    found = []
    for round in range(1, 41):
        after = simulate_exchange(EpidemicAverage(), states, build_graph(settings, states, 0, round))
        found.append(models_of(after).var(axis=0).mean() / models_of(states).var(axis=0).mean())
    assert np.mean(found) == pytest.approx(factor, abs=0.015)


def test_push_sum_is_exact_where_plain_gossip_is_biased() -> None:
    chance = np.random.default_rng(0)
    everybody = names(12)
    # Links that go one way only, unevenly: some hear from many, some from few.
    links = {(name, everybody[(place + 1) % 12]) for place, name in enumerate(everybody)}
    links |= {(name, other) for name in everybody for other in chance.choice(everybody[:4], 2) if name != other}
    pushed = rumours = states_of(chance.standard_normal((12, 3)) + 5)
    mean_D = models_of(pushed).mean(axis=0)
    for _ in range(150):
        delivered = lossy(frozenset(links), 0.1, chance)
        pushed, rumours = (
            simulate_exchange(PushSum(), pushed, delivered),
            simulate_exchange(EpidemicAverage(), rumours, delivered),
        )
    np.testing.assert_allclose(models_of(pushed), np.tile(mean_D, (12, 1)), atol=1e-9)
    assert apart(rumours) < 1e-9
    assert np.abs(models_of(rumours) - mean_D).max() > 0.05


def liar_among(method: GossipMethod, topology: str) -> float:
    """How far honest sites are from their mean after 60 rounds with one who says something far off."""
    states = states_of(np.random.default_rng(1).standard_normal((16, 10)))
    truth_D = models_of(states)[1:].mean(axis=0)
    for _ in range(60):
        states["site-000"] = GossipState(np.full(10, 1e3))
        states = simulate_exchange(
            method, states, build_graph(Gossip.model_validate({"topology": topology}), states, 0, 1)
        )
    return float(np.linalg.norm(models_of(states)[1:] - truth_D, axis=1).max())


def test_a_liar_moves_clipped_gossip_little_and_plain_gossip_at_will() -> None:
    assert liar_among(MetropolisAverage(), "torus") > 1000
    assert liar_among(ClippedGossip(liars=1), "torus") < 2
    assert liar_among(ClippedGossip(clip=0.1), "torus") < 2


def test_medians_on_a_ring_never_agree_and_clipped_means_do() -> None:
    steps_ND = np.repeat([0.0, 1.0], 8)[:, None]  # two halves of the ring that differ
    states, median_N = states_of(steps_ND), steps_ND[:, 0]
    for _ in range(300):
        states = simulate_exchange(ClippedGossip(clip=0.5), states, build_graph(RING, states, 0, 1))
        median_N = np.median([median_N, np.roll(median_N, 1), np.roll(median_N, -1)], axis=0)
    np.testing.assert_array_equal(median_N, steps_ND[:, 0])
    np.testing.assert_allclose(models_of(states), 0.5, atol=1e-4)


@pytest.mark.sample("average-ring")
@pytest.mark.parametrize(("name", "topology"), [("average", "ring"), ("push-sum", "random-peer"), ("choco", "torus")])
def test_training_between_rounds_comes_near_the_common_optimum(name: str, topology: str) -> None:
    """f_i(x) = ½ ‖x - c_i‖²: one's own optimum is c_i, that of all their mean."""
    settings = Gossip.model_validate({"mixing": name, "topology": topology, "compression": 0.3})
    chance, method = np.random.default_rng(2), create_gossip_method(settings)
    own_ND = chance.standard_normal((9, 5))
    states = states_of(np.zeros((9, 5)))
    for round in range(1, 501):
        rate = 2 / (10 + round)
        states = {
            name: state.apply_training(state.values_D - rate * (state.values_D - own_D))
            for (name, state), own_D in zip(states.items(), own_ND, strict=True)
        }
        states = simulate_exchange(method, states, lossy(build_graph(settings, states, 0, round), 0.05, chance))
    np.testing.assert_allclose(models_of(states), np.tile(own_ND.mean(axis=0), (9, 1)), atol=0.06)


@pytest.mark.parametrize("name", ["average", "epidemic", "push-sum", "choco", "clipped"])
def test_who_joins_begins_at_its_neighbours_mean_and_moves_nobody(name: str) -> None:
    method = create_gossip_method(Gossip.model_validate({"mixing": name, "topology": "torus"}))
    states = states_of(np.random.default_rng(0).standard_normal((5, 4)))
    graph = build_graph(RING, states, 0, 1)
    alone = simulate_exchange(method, dict(states), frozenset())
    assert all((alone[name].values_D == state.values_D).all() for name, state in states.items())
    joined = simulate_exchange(method, states | {"site-002": JOINING}, graph)
    others_D = (states["site-001"].values_D + states["site-003"].values_D) / 2
    np.testing.assert_allclose(joined["site-002"].values_D, others_D, atol=1e-12)
    assert joined["site-002"].ready
    with_itself_D = (states["site-001"].values_D + states["site-000"].values_D) / 2
    if name in ("average", "epidemic"):  # it hears one model instead of two
        own, heard = states["site-001"].values_D, states["site-000"].values_D
        expected_D = 2 / 3 * own + 1 / 3 * heard if name == "average" else with_itself_D
        np.testing.assert_allclose(joined["site-001"].values_D, expected_D, atol=1e-12)
    nobody = simulate_exchange(method, {"a": JOINING, "b": JOINING}, frozenset({("a", "b"), ("b", "a")}))
    assert not nobody["a"].ready


def test_what_training_adds_counts_the_same_from_every_site() -> None:
    state = replace(GossipState(np.ones(2)), weight=0.5)
    moved = state.apply_training(np.array([2.0, 1.0]))
    np.testing.assert_array_equal(moved.values_D * moved.weight - state.values_D * state.weight, [1.0, 0.0])
    exact_D = np.float32([0.1, 1e-9])
    assert GossipState(np.float32([3e7, 1.0])).apply_training(exact_D).values_D is exact_D
