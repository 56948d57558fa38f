"""Group sums of the selected updates in ``shares`` mode are exact, and no group exposes an update to the server."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from by_definition import geometry, uniform
from foedus.aggregators.rules.bulyan import Bulyan
from foedus.errors import SecureSumFailed
from foedus.extensions.frozen_modes.protocol.selected_groups import assign_selected_groups
from foedus.extensions.frozen_modes.protocol.share_messages import Selection
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.crypto.signing import Kind
from foedus.privacy.secagg.parameters.descriptor import Mode
from foedus.privacy.secagg.protocol.messages import frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from hypothesis import given, settings
from hypothesis import strategies as st
from masked_sessions import federation, local
from shared_sums import GROUPED, ShareServer, grouped_server, share_server, shared_in_groups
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
