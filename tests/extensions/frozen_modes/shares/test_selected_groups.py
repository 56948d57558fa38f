"""Bulyan in the ``shares`` mode of secure aggregation, as the server runs it.

The aggregation engine's first stage runs on pairwise distances, and its second stage on group means.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from by_definition import combined, geometry, uniform
from foedus.aggregators.rules.bulyan import Bulyan
from foedus.core.configuration import validate
from foedus.errors import ConfigError, InvalidUpdate
from foedus.extensions.frozen_modes.server.selection import evaluate_rule, make_group_combination, select_sites
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.extensions.frozen_modes.server.share_verification import Candidates
from foedus.plan import Plan
from foedus.planning.validation import validate_plan
from hypothesis import given
from hypothesis import strategies as st
from masked_sessions import federation
from shared_sums import GROUPED, ShareServer, share_server, shared_in_groups

MADE = federation(17)
LIARS = MADE.ids[:2]


def planned(num_sites: int = 17, f: int = 1, **changes: object) -> Plan:
    values = {
        "name": "toy",
        "task": "toy",
        "rounds": 1,
        "protection": "shares",
        "cohort": {"count": num_sites, "minimum": num_sites},
        "training": {"steps": 1},
        "aggregator": {"name": "bulyan", "f": f},
        "secure": {"colluders": 1, "min_sites": 4, "group_size": 4},
    }
    return validate(Plan, {**values, **changes}, "a test")


def run_of(plan: Plan, num_coordinates: int = 31) -> ShareServer:
    described = shared_in_groups(MADE, num_coordinates=num_coordinates)
    return share_server(MADE, described, choose=lambda judged: select_sites(plan, described, judged), policy=GROUPED)


def aggregate(run: ShareServer, plan: Plan) -> tuple[np.ndarray, np.ndarray]:
    """What comes of a session, and the means of the groups, by definition."""
    judged, described, groups = run.collection.candidates, run.described, run.collection.groups
    assert judged is not None
    sums_GD = np.array([np.mean([run.plain[site] for site in group], axis=0) for group in groups])
    means_GD = sums_GD[:, : described.num_coordinates] / described.scale  # without the blinds behind
    found_GD = np.array([found.mean_D() for found in reconstruct_sums(run.collection)])
    np.testing.assert_allclose(found_GD, means_GD, rtol=1e-6)
    combination = make_group_combination(plan, judged, evaluate_rule(plan, described, judged), len(groups))
    return combined(combination, found_GD), means_GD


def test_both_stages_are_the_engines_own() -> None:
    plan = planned()
    run = run_of(plan)
    run.run()
    rows_ND = np.array([run.plain[site] for site in MADE.ids]) / run.described.scale
    chosen = Bulyan(1).judge(geometry(rows_ND), uniform(17)).selected
    assert run.collection.selected == tuple(MADE.ids[place] for place in chosen)
    aggregate_D, means_GD = aggregate(run, plan)
    np.testing.assert_allclose(aggregate_D, np.median(means_GD, axis=0), rtol=1e-6)  # one of three is kept


def test_excluded_sites_reduce_f_for_groups() -> None:
    plan, judged = planned(), Candidates(MADE.ids[1:], geometry(np.eye(16)).squared_PP, {}, 0, (), None)  # type: ignore[arg-type]
    decision = evaluate_rule(plan, shared_in_groups(MADE), judged)
    assert make_group_combination(plan, judged, decision, 3).statistic.count == 1  # type: ignore[union-attr]
    refused = replace(judged, refused={MADE.ids[0]: "because"}, num_faulty=1)
    assert len(evaluate_rule(plan, shared_in_groups(MADE), refused).selected) == 14
    assert make_group_combination(plan, refused, decision, 3).statistic.count == 3  # type: ignore[union-attr]
    with pytest.raises(InvalidUpdate, match="2 of 18 updates are invalid"):
        make_group_combination(plan, replace(judged, refused=dict.fromkeys(LIARS, ""), num_faulty=2), decision, 3)


@pytest.mark.parametrize(("f", "selected", "kept"), [(0, 14, 3), (1, 14, 3), (2, 12, 1)])
def test_who_is_too_long_is_one_liar_less_unless_none_is_expected(f: int, selected: int, kept: int) -> None:
    """Of 17 one is refused for its norm."""
    rows_ND = np.eye(17)
    rows_ND[4] *= 100
    described, judged = (
        shared_in_groups(MADE),
        Candidates(MADE.ids, geometry(rows_ND * 4096).squared_PP, {}, 0, (), None),
    )  # type: ignore[arg-type]
    plan = planned(aggregator={"name": "bulyan", "f": f, "reject_norm": 10.0})
    decision = evaluate_rule(plan, described, judged)
    assert (set(decision.refused), len(decision.selected)) == ({4}, selected)
    assert make_group_combination(plan, judged, decision, 3).statistic.count == kept  # type: ignore[union-attr]


@given(
    st.integers(1, 3).flatmap(
        lambda f: st.tuples(
            st.just(f),
            st.lists(st.floats(-5, 5), min_size=f + 1, max_size=f + 5),
            st.lists(st.floats(-1e9, 1e9), min_size=f, max_size=f),
        )
    ),
    st.randoms(use_true_random=False),
)
def test_as_many_spoilt_groups_as_liars_move_no_coordinate_far(
    case: tuple[int, Sequence[float], Sequence[float]], random: np.random.Generator
) -> None:
    f, good, bad = case
    means = [*good, *bad]
    random.shuffle(means)
    found = combined(Bulyan(f).second_stage(range(len(means))), np.array(means)[:, None])[0]
    width = max(good) - min(good)
    assert min(good) - width - 1e-6 <= found <= max(good) + width + 1e-6


# plans


@pytest.mark.parametrize(
    ("num_sites", "f", "changes", "reason"),
    [
        (15, 1, {}, r"selects 11 of 15 updates, but needs 3 groups of 4 .* 1 Byzantine: set cohort.count to 16"),
        (25, 2, {}, r"selects 19 of 25 updates, but needs 5 groups of 4 .* 2 Byzantine: set cohort.count to 26"),
        (20, 1, {"secure": {}}, r"needs 3 groups of 7 .*: set cohort.count to 34"),
        (60, 3, {"secure": {}}, r"needs 7 groups of 15 .*: lower aggregator.f or secure.colluders"),
        (17, 1, {"cohort": {"count": 17, "quorum": 15}}, r"set cohort.count to 18 and cohort.quorum to 16"),
        (16, 1, {"cohort": {"count": 16, "over_selection": 1.0}, "secure": {"min_sites": 4}}, r"of 32 updates"),
        (
            34,
            1,
            {"cohort": {"minimum": 34}, "secure": {}},
            r"selects 32 of 36 updates, but needs 3 groups of 11",
        ),
    ],
)
def test_a_plan_with_a_cohort_that_makes_too_few_groups_is_refused(
    num_sites: int, f: int, changes: dict[str, object], reason: str
) -> None:
    with pytest.raises(ConfigError, match=reason):
        validate_plan(planned(num_sites, f, **changes))


def test_sketch_mode_supports_only_bulyan_selection() -> None:
    with pytest.raises(ConfigError, match="only one can be unmasked: use bulyan-selection"):
        validate_plan(planned(protection="sketch"))
    validate_plan(planned(protection="sketch", aggregator={"name": "bulyan-selection", "f": 1}))
    validate_plan(planned(aggregator={"name": "bulyan-selection", "f": 1}))
    with pytest.raises(ConfigError, match="aggregator 'bulyan-selection' selects 3 of 7 updates, but sites require 5"):
        validate_plan(planned(7, protection="sketch", aggregator={"name": "bulyan-selection", "f": 1}, secure={}))
