"""Group sums of the selected updates in ``shares`` mode are exact, and no group exposes an update to the server."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from itertools import combinations
from math import comb
from typing import Any

import numpy as np
import pytest
from by_definition import geometry, uniform
from foedus.aggregators.rules.bulyan import Bulyan
from foedus.errors import SecureSumFailed
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.frozen.protocol.selected_groups import assign_selected_groups
from foedus.privacy.secagg.frozen.protocol.share_messages import Selection, SumShares, hash_selection
from foedus.privacy.secagg.frozen.server.share_reconstruction import reconstruct_sums
from foedus.privacy.secagg.frozen.sharing.field import add
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from foedus.privacy.secagg.protocol.messages import encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from hypothesis import given, reject, settings
from hypothesis import strategies as st
from masked_sessions import federation, local
from out_of_band_sessions import apart_server, short_messages
from shared_sums import GROUPED, ShareServer, grouped_server, share_server, shared_in_groups
from sketch_attacks import fails
from sketched_sums import choosing

pytestmark = pytest.mark.slow

MADE = federation(17)
DESCRIBED = shared_in_groups(MADE)
LIAR, OTHER, ONE = MADE.ids[3], MADE.ids[7], MADE.ids[5]


def grouped() -> ShareServer:
    """A run of 17 sites, of whom Bulyan selects 13."""
    return grouped_server(MADE, DESCRIBED)


def at(phase: MaskingPhase) -> ShareServer:
    run = grouped()
    run.to(phase)
    return run


def require_exact(run: ShareServer) -> None:
    found = reconstruct_sums(run.collection)
    assert [one.survivors for one in found] == list(run.collection.groups)
    for one in found:
        np.testing.assert_array_equal(one.sum_D, sum(run.plain[site] for site in one.survivors))
        assert one.total_weight == len(one.survivors)


def alike(sites: Collection[bytes]) -> Selection:
    return Selection(dict.fromkeys(sites, 1))


# what comes of it


@pytest.mark.sample
def test_each_groups_sum_is_exact_and_the_groups_are_of_those_that_bulyan_selects() -> None:
    run = grouped()
    run.run()
    require_exact(run)
    assert run.refusals == []
    rows_ND = np.array([run.plain[site] for site in MADE.ids])
    chosen = Bulyan(1).judge(geometry(rows_ND), uniform(17)).selected
    assert run.collection.selected == tuple(MADE.ids[place] for place in chosen)
    assert sorted(site for group in run.collection.groups for site in group) == list(run.collection.selected)
    assert sorted(len(group) for group in run.collection.groups) == [4, 4, 5]


def test_groups_whose_shares_lie_in_files_have_the_same_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    """As those of long updates do."""
    short_messages(monkeypatch)
    run = apart_server(MADE, DESCRIBED, choose=choosing(Bulyan(1), 1), policy=GROUPED)
    run.run({OTHER: MaskingPhase.SUMS})
    assert sorted(len(group) for group in run.collection.groups) == [4, 4, 5]
    require_exact(run)
    assert run.refusals == []


def test_what_the_server_knows_of_each_update_along_each_groups_sum() -> None:
    run = grouped()
    run.run()
    judged = run.collection.candidates
    assert judged is not None
    lengths_N = judged.squared_PP[-1, :-1]
    products_NN = (lengths_N[:, None] + lengths_N - judged.squared_PP[:-1, :-1]) / 2
    for found in reconstruct_sums(run.collection):
        members = [judged.sites.index(site) for site in found.survivors]
        plain_N = [run.plain[site] @ found.sum_D for site in judged.sites]
        np.testing.assert_array_equal(products_NN[:, members].sum(axis=1), plain_N)
        apart_GD = np.eye(len(members))  # updates that have nothing in common
        direction_D = apart_GD.sum(axis=0) / np.linalg.norm(apart_GD.sum(axis=0))
        np.testing.assert_allclose((apart_GD @ direction_D) ** 2, 1 / len(members))


def test_who_leaves_and_who_lies_about_one_groups_sum_does_not_spoil_any() -> None:
    run = grouped()
    run.to(MaskingPhase.CONFIRMATIONS, {OTHER: MaskingPhase.SUMS})
    run.to(MaskingPhase.ACKS, {OTHER: MaskingPhase.SUMS})
    columns = run.collection.dealing.columns

    def in_the_last_group(body: bytes) -> bytes:
        said = SumShares.from_bytes(body, 3 * columns)
        lie_L = said.sum_L.copy()
        lie_L[-1:] = add(lie_L[-1:], np.uint64(1))
        return SumShares(said.unmask, lie_L).to_bytes()

    run.send_changed({LIAR: in_the_last_group, OTHER: lambda _: b""})
    require_exact(run)
    assert {one.faulty for one in reconstruct_sums(run.collection)} == {(LIAR,)}


def test_a_holder_that_sums_other_groups_is_a_liar() -> None:
    """Nor can a colluder so have another combination summed: its answer belongs to no one else's."""
    run = at(MaskingPhase.ACKS)
    columns = run.collection.dealing.columns

    def turned(body: bytes) -> bytes:
        said = SumShares.from_bytes(body, 3 * columns)
        return SumShares(said.unmask, np.roll(said.sum_L, columns)).to_bytes()

    run.send_changed({LIAR: turned})
    require_exact(run)
    assert reconstruct_sums(run.collection)[0].faulty == (LIAR,)


def test_two_that_lie_where_one_may_leave_no_sum() -> None:
    run = at(MaskingPhase.ACKS)
    columns = run.collection.dealing.columns

    def off(by: int, group: int) -> Any:
        def change(body: bytes) -> bytes:
            said = SumShares.from_bytes(body, 3 * columns)
            lie_L = said.sum_L.copy()
            lie_L[group * columns] = add(lie_L[group * columns :][:1], np.uint64(by))[0]
            return SumShares(said.unmask, lie_L).to_bytes()

        return change

    run.send_changed({LIAR: off(3, 0), OTHER: off(100, 2)})
    fails(lambda: reconstruct_sums(run.collection), "undecodable")


# the groups


@pytest.mark.sample
@settings(max_examples=60)
@given(st.integers(12, 17), st.randoms(use_true_random=False), st.integers(0, 3))
def test_whoever_is_selected_is_in_one_group_of_enough(count: int, random: Any, round: int) -> None:
    session = replace(DESCRIBED, round=round)
    sites = random.sample(MADE.ids, count)
    groups = assign_selected_groups(session, alike(sites))
    assert sorted(site for group in groups for site in group) == sorted(sites)
    assert len(groups) == count // 4 >= 3
    assert all(len(group) >= 4 and list(group) == sorted(group) for group in groups)
    assert groups == assign_selected_groups(session, alike(sorted(sites)))  # in whatever order the server names them


def test_another_selection_or_another_session_has_other_groups() -> None:
    usual = assign_selected_groups(DESCRIBED, alike(MADE.ids))
    others = [assign_selected_groups(replace(DESCRIBED, round=number), alike(MADE.ids)) for number in range(4, 24)]
    others += [assign_selected_groups(DESCRIBED, alike(MADE.ids[:-1] if one else MADE.ids[1:])) for one in (0, 1)]
    assert usual not in others
    assert len(set(others)) == len(others)


def test_groups_do_not_follow_from_the_places_of_those_selected() -> None:
    """Else one site more or less would change but two groups, whose sums would tell that site apart."""

    def places(sites: tuple[bytes, ...]) -> list[list[int]]:
        return [[sites.index(site) for site in group] for group in assign_selected_groups(DESCRIBED, alike(sites))]

    assert places(MADE.ids[:16]) != places(MADE.ids[1:]) != places((*MADE.ids[:8], *MADE.ids[9:]))


def test_any_two_sites_may_be_together() -> None:
    met = {
        pair
        for number in range(200)
        for group in assign_selected_groups(replace(DESCRIBED, round=number), alike(MADE.ids))
        for pair in combinations(group, 2)
    }
    assert len(met) == comb(17, 2)


# servers that choose


def selecting(selection: Selection) -> bytes:
    return frame(Kind.SELECT, DESCRIBED.sid, selection.to_bytes())


@pytest.mark.adversarial
@pytest.mark.parametrize(
    ("weights", "code", "reason"),
    [
        (dict.fromkeys(MADE.ids[:11], 1), "bad-grouping", "11 selected sites form 2 groups of 4, expected at least 3"),
        (dict.fromkeys(MADE.ids[:8], 1), "selection-too-small", "hides an update less well than a sum of 9"),
        (dict.fromkeys(MADE.ids, 2), "policy", "the selected updates weights from 2 to 2"),
        (dict.fromkeys((*MADE.ids[:16], b"s" * 16), 1), "bad-list", "for which this site has no secret share"),
    ],
)
def test_a_selection_whose_groups_are_too_few_is_refused(weights: dict[bytes, int], code: str, reason: str) -> None:
    run = at(MaskingPhase.PRODUCTS)
    for site in run.sites.values():
        before = len(site.sent)
        assert site.receive(selecting(Selection(weights))) is None
        assert site.refusal is not None
        assert site.refusal.code == code
        assert reason in site.refusal.reason
        assert len(site.sent) == before
        assert site.state.stage is Stage.ENDED
        assert not any((site.state.held, site.state.sharing, site.state.seal_key))


@pytest.mark.adversarial
def test_weights_that_differ_are_refused_in_groups_even_where_a_policy_allows_them() -> None:
    policy = replace(GROUPED, unequal_weights=True)
    run = share_server(MADE, DESCRIBED, choose=choosing(Bulyan(1), 1), policy=policy)
    run.to(MaskingPhase.PRODUCTS)
    for weights in (
        dict.fromkeys(MADE.ids, 2),
        dict.fromkeys(MADE.ids, 1) | {ONE: 2},
        dict.fromkeys(MADE.ids, 1) | {ONE: 0},
    ):
        with pytest.raises(SecureSumFailed) as caught:
            assign_selected_groups(DESCRIBED, Selection(weights))
        assert caught.value.reason == "bad-grouping"
    site = run.sites[ONE]
    assert site.receive(selecting(Selection(dict.fromkeys(MADE.ids, 1) | {ONE: 2}))) is None
    assert site.refusal is not None
    assert site.refusal.code == "bad-grouping"


@pytest.mark.adversarial
def test_of_two_selections_with_their_groupings_at_most_one_is_opened() -> None:
    """Each half of the sites is shown another selection; the colluder acknowledges both."""
    run = at(MaskingPhase.PRODUCTS)
    sharing = run.sites[ONE].state.sharing
    assert sharing is not None
    colluder, honest = MADE.ids[0], MADE.ids[1:]
    for half, selection in ((honest[:8], alike(MADE.ids)), (honest[8:], alike(MADE.ids[:16]))):
        acks = [SignedMessage.from_bytes(run.sites[site].receive(selecting(selection)) or b"") for site in half]
        view = hash_selection(DESCRIBED.sid, sharing.challenge, selection)
        acks.append(sign(run.sites[colluder].member.key, Kind.ACK, DESCRIBED.sid, view))
        listed = encode_signed_list(sorted(acks, key=lambda message: message.sender))
        for site in half:
            assert run.sites[site].receive(frame(Kind.ACK_LIST, DESCRIBED.sid, listed)) is None
            refusal = run.sites[site].refusal
            assert refusal is not None
            assert refusal.code == "too-few"


@pytest.mark.adversarial
def test_who_has_acknowledged_one_grouping_answers_for_no_other() -> None:
    site = at(MaskingPhase.ACKS).sites[ONE]
    assert site.receive(selecting(alike(MADE.ids))) is None
    assert site.refusal is not None
    assert site.refusal.code == "bad-message"


def test_the_server_itself_makes_no_groups_that_the_sites_would_refuse() -> None:
    run = at(MaskingPhase.PRODUCTS)
    run.collection.choose = lambda judged: judged.sites[:11]
    fails(run.collection.close, "bad-grouping")
    assert not run.collection.revealing


TRUSTING = replace(GROUPED, colluding_percent=0, colluding_percent_in_groups=0, min_sites=3, min_survivors=3)


@pytest.mark.adversarial
@pytest.mark.parametrize("policy", [GROUPED, TRUSTING], ids=["usual", "who takes nobody to collude"])
def test_a_server_that_tries_selections_puts_a_site_among_colluders_only_where_none_are_expected(
    policy: SumPolicy,
) -> None:
    """Its choice of the selection is a choice of the groups: sooner or later the victim is with whom it likes."""
    size, colluding = (4, MADE.ids[:1]) if policy is GROUPED else (3, MADE.ids[:2])
    described = replace(DESCRIBED, group_size=size, colluders=len(colluding) if policy is GROUPED else 0)
    described = replace(described, threshold=described.share_threshold(17), min_sites=policy.min_sites)
    wanted = found_with(described, ONE, colluding)
    run = share_server(MADE, described, choose=lambda _: wanted.sites, policy=policy)
    run.run()
    (with_victim,) = (one for one in reconstruct_sums(run.collection) if ONE in one.survivors)
    known = {site for site in with_victim.survivors if site in colluding}
    rest_D = with_victim.sum_D - sum(run.plain[site] for site in known)
    assert known == set(colluding)
    assert np.array_equal(rest_D, run.plain[ONE]) == (policy is TRUSTING)
    if policy is GROUPED:
        assert len(with_victim.survivors) - len(known) >= policy.min_honest


def found_with(described: SessionDescriptor, victim: bytes, colluding: Collection[bytes]) -> Selection:
    """The first selection of 13 in whose grouping the victim is with all of these, in a smallest group."""
    together, others = {victim, *colluding}, [site for site in MADE.ids if site not in {victim, *colluding}]
    for rest in combinations(others, 13 - len(together)):
        selection = alike((*together, *rest))
        for group in assign_selected_groups(described, selection):
            if together <= set(group) and len(group) == described.group_size:
                return selection
    raise AssertionError


# what a session must be like


@pytest.mark.sample
@pytest.mark.parametrize(
    ("changes", "policy", "code", "reason"),
    [
        ({"group_size": 3}, {}, "bad-grouping", "in groups of 3, this site expects groups of at least 4"),
        ({"colluders": 2, "min_sites": 5}, {"colluding_percent": 10}, "bad-grouping", "groups of at least 5"),
        ({}, {"min_honest": 4, "min_sites": 5}, "policy", "min_sites is 4, this site expects 5"),
        ({}, {"min_survivors": 5}, "bad-grouping", "groups of at least 5"),
        ({}, {"colluding_percent_in_groups": 12}, "policy", "tolerates 1 colluding sites, this site expects 3 of 17"),
        (
            {},
            {"modes": frozenset({Mode.SHARES})},
            "policy",
            "sum of each group of sites, which this site does not allow",
        ),
        ({}, {"regrouping": False}, "policy", "groups that change from round to round"),
        ({"group_size": 0, "regroups": False}, {}, "policy", "'bulyan' with group size 0"),
        ({"rule": "multi-krum"}, {}, "policy", "required for bulyan and not allowed otherwise"),
        ({"regroups": False}, {}, "policy", "regrouping must be on"),
        (
            {"group_size": 6},
            {},
            "policy",
            "Needs 18 sites (3 groups of 6) to tolerate 1 Byzantine; the session has 17.",
        ),
    ],
)
def test_a_session_whose_groups_do_not_hide_an_update_is_refused_before_anything_is_shared(
    changes: dict[str, Any], policy: dict[str, Any], code: str, reason: str
) -> None:
    described = replace(DESCRIBED, **changes)
    described = replace(described, threshold=described.share_threshold(17))
    run = share_server(MADE, described, policy=replace(GROUPED, **policy))
    site = run.sites[ONE]
    assert site.join(run.collection.offer(), local(described)) is None
    assert site.refusal is not None
    assert (site.refusal.code, reason in site.refusal.reason) == (code, True), site.refusal
    GROUPED.require(DESCRIBED)


@given(st.integers(0, 4), st.integers(2, 5), st.integers(2, 5), st.integers(0, 25))
def test_whatever_a_policy_agrees_to_leaves_honest_sites_in_every_group(
    c: int, g: int, honest: int, percent: int
) -> None:
    policy = replace(
        GROUPED,
        min_honest=honest,
        min_sites=2,
        min_survivors=2,
        colluding_percent=0,
        colluding_percent_in_groups=percent,
    )
    described = replace(DESCRIBED, group_size=g, colluders=c, privacy_threshold=max(1, c), min_sites=17)
    try:
        policy.require(replace(described, threshold=described.share_threshold(17), min_survivors=17))
    except SecureSumFailed:
        reject()
    assert c >= 17 * percent / 100
    for sites in (MADE.ids, MADE.ids[: max(3 * g, 9)]):
        for group in assign_selected_groups(described, alike(sites)):
            assert len(group) - c >= honest
