from __future__ import annotations

import numpy as np
import pytest
from foedus.aggregators.gossip.topology import Graph, build_graph, choose_cyclic_site, elect_leader, form_groups
from foedus.aggregators.gossip.weights import metropolis_weights, push_sum_weights
from foedus.plan import Gossip
from gossip_rounds import names
from hypothesis import given
from hypothesis import strategies as st
from spectral import spectral_gap

MUTUAL = ("ring", "torus", "exponential", "one-peer-exponential", "random-regular", "full", "groups")
ALL = (*MUTUAL, "random-peer", "leader", "cyclic")
STAR = Gossip(topology="edges", edges=tuple(("site-000", name) for name in names(16)[1:]))


@pytest.mark.parametrize(
    ("settings", "num_members", "gap"),
    [
        # Metropolis-Hastings weights; of a ring ⅔ (1 - cos 2π/n)
        (Gossip(topology="ring"), 8, 0.195),
        (Gossip(topology="ring"), 16, 0.051),
        (Gossip(topology="ring"), 32, 0.013),
        (Gossip(topology="torus"), 16, 0.40),
        (Gossip(topology="torus"), 36, 0.20),
        (STAR, 16, 0.063),
        (Gossip(topology="full"), 16, 1),
    ],
)
def test_spectral_gaps(settings: Gossip, num_members: int, gap: float) -> None:
    members = names(num_members)
    assert spectral_gap([build_graph(settings, members, 0, 1)], members) == pytest.approx(gap, abs=6e-4)


@pytest.mark.parametrize(("topology", "num_members", "rounds"), [("one-peer-exponential", 32, 5), ("groups", 64, 3)])
def test_a_period_whose_product_is_the_exact_mean(topology: str, num_members: int, rounds: int) -> None:
    members, settings = names(num_members), Gossip.model_validate({"topology": topology, "group_size": 4})
    for first in (1, 2, 7):  # wherever it begins
        period = [build_graph(settings, members, 0, round) for round in range(first, first + rounds)]
        assert spectral_gap(period, members) == 1
        assert spectral_gap(period[1:], members) < 1


@given(st.sampled_from(ALL), st.integers(0, 40), st.integers(1, 20), st.integers(0, 3), st.randoms())
def test_what_everybody_finds_alike(topology: str, count: int, round: int, seed: int, chance) -> None:
    members, method = names(count), "epidemic" if topology == "random-peer" else "average"
    settings = Gossip.model_validate({"topology": topology, "degree": 3, "peers": 2, "mixing": method})
    graph = build_graph(settings, members, seed, round)
    chance.shuffle(members)
    assert build_graph(settings, [*members, *members[:3]], seed, round) == graph
    assert all(sender != receiver and {sender, receiver} <= set(members) for sender, receiver in graph)
    if topology in MUTUAL:
        assert {(receiver, sender) for sender, receiver in graph} == graph
    if topology == "random-peer":
        assert all(sum(sender == name for sender, _ in graph) == min(2, count - 1) for name in members)


@given(st.sampled_from(MUTUAL), st.integers(2, 40))
def test_nobody_is_cut_off_for_long(topology: str, count: int) -> None:
    members, settings = names(count), Gossip.model_validate({"topology": topology, "degree": 4, "group_size": 3})
    period = [build_graph(settings, members, 5, round) for round in range(1, 8)]
    assert spectral_gap(period, members) > 0


@given(st.integers(3, 60), st.integers(3, 6), st.integers(1, 9))
def test_groups_hold_everybody_once_and_none_is_small(count: int, group_size: int, round: int) -> None:
    found = form_groups(names(count), group_size, round)
    assert sorted(name for group in found for name in group) == names(count)
    assert min(map(len, found)) >= min(count, group_size)
    assert max(map(len, found)) < 2 * group_size


def test_a_site_that_leaves_moves_few_others() -> None:
    members, settings = names(40), Gossip(topology="random-regular", degree=4)
    before, after = build_graph(settings, members, 0, 1), build_graph(settings, members[1:], 0, 1)
    assert len({link for link in before if members[0] not in link} - after) == 0
    assert len(after - before) <= 4


def test_links_of_ones_own_choice_are_those_between_members() -> None:
    settings = Gossip(topology="edges", edges=(("a", "b"), ("b", "c"), ("b", "b")))
    assert build_graph(settings, ["a", "b"], 0, 1) == {("a", "b"), ("b", "a")}


def test_leaders_change_and_attempts_have_their_own() -> None:
    members = names(20)
    assert len({elect_leader(members, 0, round) for round in range(30)}) > 10
    assert len({elect_leader(members, 0, 1, attempt) for attempt in range(1, 30)}) > 10
    assert not build_graph(Gossip(topology="leader"), members, 0, 4)


def test_a_cycle_visits_everybody_and_all_send_to_who_is_next() -> None:
    members, settings = names(7), Gossip(topology="cyclic")
    turns = [choose_cyclic_site(members, 1, round) for round in range(1, 16)]
    assert set(turns[:7]) == set(turns[7:14]) == set(members)
    assert turns[:7] != turns[7:14]
    for round, following in enumerate(turns[1:], 1):
        assert build_graph(settings, members, 1, round) == {(name, following) for name in members if name != following}


@st.composite
def deliveries(draw: st.DrawFn) -> tuple[list[str], Graph]:
    members = names(draw(st.integers(1, 7)))
    links = [(one, other) for one in members for other in members if one != other]
    return members, frozenset(draw(st.sets(st.sampled_from(links))) if links else ())


@given(deliveries())
def test_whatever_was_lost_the_weights_keep_the_mean(case: tuple[list[str], Graph]) -> None:
    members, delivered = case
    rows = {name: metropolis_weights(delivered, name) for name in members}
    columns = {name: push_sum_weights(delivered, name) for name in members}
    answered = frozenset((one, other) for one, other in delivered if (other, one) in delivered)
    assert rows == {name: metropolis_weights(answered, name) for name in members}
    for one in members:
        assert sum(rows[one].values()) == 1  # exactly: they are fractions
        assert min(rows[one].values()) >= 0
        assert all(rows[other][one] == weight for other, weight in rows[one].items())
        assert sum(column.get(one, 0) for column in columns.values()) == 1


def test_the_gap_is_how_fast_members_agree() -> None:
    members = names(16)
    ring = build_graph(Gossip(topology="ring"), members, 0, 1)
    values_N = np.cos(2 * np.pi * np.arange(16) / 16)  # what a ring averages away most slowly
    after_N = [
        sum(float(w) * values_N[members.index(k)] for k, w in metropolis_weights(ring, name).items())
        for name in members
    ]
    np.testing.assert_allclose(after_N, (1 - spectral_gap([ring], members)) * values_N, atol=1e-12)
