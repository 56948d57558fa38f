"""Pairwise masking in a gossip clique: every site learns the mean, and none learns another site's model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from foedus.aggregators.gossip.mixing import GossipMethod, create_gossip_method
from foedus.aggregators.gossip.state import JOINING, GossipMessage, GossipState
from foedus.aggregators.gossip.topology import Graph, build_graph
from foedus.errors import InvalidUpdate
from foedus.plan import Gossip
from foedus.privacy.peers.clique_masks import CliqueMasks, derive_clique_masks
from foedus.privacy.peers.envelopes import ExchangeId
from foedus.privacy.peers.records import PeerRecord
from foedus.privacy.secagg.crypto.keys import generate_secret, public_key
from foedus.privacy.secrets import Secret
from gossip_rounds import models_of, names, states_of

GROUPS = Gossip(topology="groups", group_size=3, mixing="masked")


class Site:
    """A card and the private half of its exchange key."""

    def __init__(self, name: str) -> None:
        self.private: Secret = generate_secret()
        self.card = PeerRecord(name, 1, "", generate_secret().reveal_bytes(), public_key(self.private))

    def masks(self, members: Sequence[Site], round: int = 1) -> CliqueMasks | None:
        return derive_clique_masks(ExchangeId("run", round), self.card, self.private, [site.card for site in members])


def all_masks(sites: Sequence[Site]) -> list[CliqueMasks]:
    found = [site.masks(sites) for site in sites]
    return [masks for masks in found if masks is not None]


@pytest.mark.parametrize("deviation", [1e-7, 1e3])  # 1e-7: values of a vector of norm 1e-3 and length 1e8
def test_masked_mean_is_within_one_percent_of_the_plain_mean(deviation: float) -> None:
    models_ND = np.random.default_rng(0).normal(0, deviation, (3, 2000)).astype(np.float32)
    masks = all_masks([Site(name) for name in names(3)])
    mean_D = masks[0].unmask_mean(one.mask(model_D) for one, model_D in zip(masks, models_ND, strict=True))
    assert np.linalg.norm(mean_D - models_ND.mean(0)) < 0.01 * np.linalg.norm(models_ND.mean(0))


def test_everybody_learns_the_same_mean_and_words_say_nothing_by_themselves() -> None:
    models_ND = np.random.default_rng(0).standard_normal((4, 2000)).astype(np.float32)
    masks = all_masks([Site(name) for name in names(4)])
    rows = [one.mask(model_D) for one, model_D in zip(masks, models_ND, strict=True)]
    means = [one.unmask_mean(rows) for one in masks]
    np.testing.assert_allclose(means[0], models_ND.mean(axis=0, dtype=np.float64), atol=1e-7)
    assert len({mean_D.tobytes() for mean_D in means if mean_D is not None}) == 1
    for row_W in (*rows, rows[0] + rows[1], rows[0] + rows[1] + rows[2]):  # whatever is known without the last one
        highest = row_W >> np.uint64(60)
        assert len(np.unique(highest)) == 16
        assert abs(np.corrcoef(row_W[:-1].view(np.int64), models_ND[0])[0, 1]) < 0.2
    assert masks[0].unmask_mean(rows[:3]) is None
    assert masks[0].unmask_mean([*rows[:3], rows[0]]) is None


def test_a_model_is_masked_alike_again_and_otherwise_in_another_exchange() -> None:
    sites, model_D = [Site(name) for name in names(3)], np.ones(5, np.float32)
    masks = [sites[0].masks(sites, round) for round in (1, 1, 2)]
    first, again, other = (one.mask(model_D).tobytes() for one in masks if one is not None)
    assert first == again != other


def test_a_restarted_site_goes_on_with_its_masks() -> None:
    sites = [Site(name) for name in names(3)]
    before = sites[0].masks(sites)
    sites[0].card = replace(sites[0].card, incarnation=2, address="elsewhere:1")
    after = sites[0].masks(sites)
    assert before is not None
    assert after is not None
    assert before.mask(np.ones(3, np.float32)).tobytes() == after.mask(np.ones(3, np.float32)).tobytes()


def test_two_hide_nothing_from_each_other() -> None:
    sites = [Site(name) for name in names(2)]
    assert sites[0].masks(sites) is None
    states = states_of(np.eye(2, dtype=np.float32))
    method = create_gossip_method(GROUPS, None)
    assert len(method.outgoing(states["site-000"], "site-001").values_K) == 0
    both = build_graph(GROUPS, states, 0, 1)
    assert method.mix(states["site-000"], {"site-001": JOINING.whole}, both, "site-000") is states["site-000"]


def test_one_hides_nothing_under_two_names() -> None:
    """The server certifies names, and could give a site that it is in league with as many as it likes."""
    anna, eve, adam = (Site(name) for name in ("anna", "eve", "adam"))
    posing = Site("eva")
    posing.card = replace(posing.card, signing_key=eve.card.signing_key)
    assert anna.masks([anna, eve, posing]) is None
    assert anna.masks([anna, eve, posing, adam]) is None
    assert anna.masks([anna, eve, adam]) is not None


@pytest.mark.parametrize("model_D", [np.float32([np.inf, 0]), np.float32([np.nan, 0]), np.float32([2e6, 0])])
def test_what_masks_cannot_hide_does_not_leave(model_D: np.ndarray) -> None:
    with pytest.raises(InvalidUpdate):
        all_masks([Site(name) for name in names(3)])[0].mask(model_D)


def mixed_in_cliques(states: dict[str, GossipState], delivered: Graph, round: int = 1) -> dict[str, GossipState]:
    """The states after a round, every site with masks of its own; those without a model are in no sum."""
    sites = {name: Site(name) for name in states}
    graph = build_graph(GROUPS, states, 0, round)
    methods: dict[str, GossipMethod] = {}
    for name, site in sites.items():
        clique = {name} | {receiver for sender, receiver in graph if sender == name}
        methods[name] = create_gossip_method(
            GROUPS, site.masks([sites[other] for other in clique if states[other].ready])
        )
    parcels = {(one, to): methods[one].outgoing(states[one], to) for one, to in delivered}
    for parcel in parcels.values():
        assert not parcel.whole
        GossipMessage.from_arrays(parcel.arrays(), 4)
    return {
        me: methods[me].mix(state, {one: sent for (one, to), sent in parcels.items() if to == me}, delivered, me)
        for me, state in states.items()
    }


def test_cliques_come_to_the_exact_mean() -> None:
    states = states_of(np.random.default_rng(0).standard_normal((9, 4)).astype(np.float32))
    mean_D = models_of(states).mean(axis=0, dtype=np.float64)
    for round in (1, 2):
        states = mixed_in_cliques(states, build_graph(GROUPS, states, 0, round), round)
    np.testing.assert_allclose(models_of(states), np.tile(mean_D, (9, 1)), atol=1e-6)


def test_a_clique_averages_as_a_whole_or_not_at_all() -> None:
    before = states_of(np.random.default_rng(0).standard_normal((6, 4)).astype(np.float32))
    after = mixed_in_cliques(before, build_graph(GROUPS, before, 0, 1) - {("site-000", "site-001")})
    assert [after[name] is before[name] for name in names(6)] == [True] * 3 + [False] * 3
    assert len({after[name].values_D.tobytes() for name in names(6)[3:]}) == 1


def test_who_joins_learns_the_mean_without_being_in_it() -> None:
    before = states_of(np.random.default_rng(0).standard_normal((4, 4)).astype(np.float32)) | {"site-001": JOINING}
    after = mixed_in_cliques(before, build_graph(GROUPS, before, 0, 1))
    mean_D = np.mean([before[name].values_D for name in ("site-000", "site-002", "site-003")], axis=0)
    np.testing.assert_allclose(models_of(after), np.tile(mean_D, (4, 1)), atol=1e-6)
    assert after["site-001"].ready
