"""The committee's limits agree with what the plain rules accept and reveal."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest
from foedus.aggregators.registry import aggregator_for
from foedus.errors import TooFewUpdates
from foedus.plan import AggregatorPlan, Plan
from foedus.planning.resolver import resolve
from foedus.privacy.committee.limits import RULES, count_fewest_sites, count_tolerated, find_exposure, resolve_quorum
from plain_runs import plain_plan

TABLES = [
    *(AggregatorPlan(name=name, f=f) for name, f in product(RULES, (0, 1, 2))),
    AggregatorPlan(name="median"),
    *(AggregatorPlan(name="multi-krum", f=1, m=m) for m in (1, 2, 3)),
    *(AggregatorPlan(name=name, f=1, selections="n-2f") for name in ("bulyan", "bulyan-selection")),
]
by_table = pytest.mark.parametrize("table", TABLES, ids=lambda t: f"{t.name}-f{t.f}-{t.m or t.selections or ''}")


def make_plan(**changes) -> Plan:
    values = {"name": "n", "task": "t", "rounds": 1, "training": {"epochs": 1}, "protection": "auto"}
    return plain_plan(**values | {"aggregator": {"name": "trimmed-mean", "f": 1}} | changes)


def exposes(table: AggregatorPlan, num_uploads: int, num_invalid: int) -> bool:
    """Run the plain rule, and see whether it averages under three updates, weights them or shows a third of one."""
    updates_ND = np.random.default_rng(0).standard_normal((num_uploads, 1000), np.float32)
    if table.name == "agreement":  # it weights updates of similar norms equally
        updates_ND[-1] *= 5
    updates_ND[:num_invalid] = np.nan
    result = aggregator_for(table)(updates_ND)
    if result.weights_N is not None:
        mean_D = updates_ND[list(result.selected)].mean(axis=0)
        if np.ptp(result.weights_N[list(result.selected)]) or not np.allclose(result.update_D, mean_D, atol=1e-5):
            return True
    return len(result.selected) < 3 or (updates_ND == result.update_D).mean(axis=1).max() > 0.29


@by_table
def test_fewest_sites_are_those_of_the_plain_rule_but_at_least_three(table):
    fewest = count_fewest_sites(table)
    aggregator_for(table).require(fewest)
    if fewest != 3:
        with pytest.raises(TooFewUpdates):
            aggregator_for(table).require(fewest - 1)


@by_table
def test_exposure_is_reported_exactly_if_a_permitted_round_exposes_a_site(table):
    for quorum in range(max(4, count_fewest_sites(table)), count_fewest_sites(table) + 4):
        rounds = [(n, bad) for n in (quorum, quorum + 1) for bad in range(count_tolerated(table, n) + 1)]
        assert (find_exposure(table, quorum, 20) is not None) == any(exposes(table, *each) for each in rounds), quorum


@pytest.mark.parametrize(
    ("f", "quorum", "num_sites", "kind"),
    [(1, 4, 5, None), (1, 4, None, None), (1, 4, 4, "few-sites"), (0, 3, 9, "few-sites"), (1, 3, 9, "coordinates")],
)
def test_trimmed_mean_needs_five_sites_of_which_one_may_be_absent(f, quorum, num_sites, kind):
    exposure = find_exposure(AggregatorPlan(name="trimmed-mean", f=f), quorum, num_sites)
    assert (exposure and exposure.kind) == kind


@pytest.mark.parametrize(
    ("changes", "enrolled", "quorums"),  # quorums: by cohort size
    [
        ({}, 0, {3: 3, 5: 4}),
        ({}, 4, {3: 3, 4: 3}),
        ({}, 7, {4: 4, 5: 4, 7: 6}),
        ({"secure": {"min_sites": 3}}, 7, {3: 3, 4: 3}),
        ({"cohort": {"quorum": 5}}, 7, {5: 5, 7: 5}),
        ({"aggregator": {"name": "krum", "f": 1}}, 7, {5: 5, 7: 6}),
        ({"aggregator": {"name": "multi-krum", "f": 1}}, 7, {6: 6, 7: 6}),
        ({"aggregator": {"name": "median"}}, 5, {3: 3, 5: 4}),
        ({"aggregator": {"name": "median"}}, 21, {6: 6, 21: 20}),
    ],
)
def test_default_quorum_spares_f_sites_without_exposing_one(changes, enrolled, quorums):
    stored = Plan.model_validate_json(resolve(make_plan(**changes), enrolled).plan.model_dump_json())
    assert stored.cohort.sites_needed == min(quorums)
    assert {size: resolve_quorum(stored, size) for size in quorums} == quorums


def test_auto_follows_the_rule_until_submission_pins_it():
    plan = make_plan()
    edited = Plan.model_validate(plan.model_dump() | {"aggregator": {}})
    assert (plan.protection, edited.protection) == ("committee", "masks")
    assert plan.model_copy(update={"protection": "none"}).model_dump()["protection"] == "none"
    assert resolve(plan, 5).plan == resolve(make_plan(protection="committee"), 5).plan
    assert resolve(plan, 5).plan.model_dump()["protection"] == "committee"
