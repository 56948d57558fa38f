"""The pure decision about the best model and the target."""

from __future__ import annotations

from itertools import product

import pytest
from foedus.plan import Plan
from foedus.server.rounds.comparison import score_pooled, score_reports
from foedus.server.rounds.model_selection import Attendance, Selection, has_reached_target, update_selection
from foedus.server.rounds.sampling import aggregate_metrics
from plain_runs import plain_keys

TRIMMED = {"name": "trimmed-mean", "f": 1}


def make_plan(aggregator=None, **evaluation):
    settings = {"name": "toy", "task": "toy", "rounds": 99, "training": {"steps": 1}, "evaluation": evaluation}
    return Plan.model_validate(plain_keys(settings | ({"aggregator": aggregator} if aggregator else {})))


def score(plan, number, losses):
    """Score one loss per site. Under masks, a site whose loss is None sends only its other metrics."""
    reports = [(site, 10, {"loss": loss}) for site, loss in losses.items() if loss is not None]
    metrics = aggregate_metrics(plan, [(count, values) for _, count, values in reports])
    if plan.evaluation.protection == "none":
        return score_reports(plan, number, metrics, reports)
    return score_pooled(plan, number, metrics, losses, {"loss": 10 * len(reports), "auc": 10 * len(losses)})


def select(plan, evaluations, members=None, offline=False):
    """Return the best round, the round that meets the target, and the notices."""
    members, state, notices = frozenset(members or set().union(*evaluations)), Selection(), {}
    for number, losses in enumerate(evaluations, 1):
        attendance = Attendance(members, frozenset(losses) if offline else members, members - losses.keys())
        is_last = number == len(evaluations)
        step = update_selection(plan, state, score(plan, number, losses), attendance, is_last=is_last)
        state = Selection.from_json(step.selection.to_json())
        assert state == step.selection
        notices = {notice.code: notice for notice in step.notices} | notices
        if has_reached_target(plan, state):
            return state.best.round, number, notices
    return state.best and state.best.round, None, notices


@pytest.mark.sample("ab-f=1", "ab-median")
@pytest.mark.parametrize("aggregator", [TRIMMED, {"name": "median"}], ids=["f=1", "median"])
@pytest.mark.parametrize("honest", ["ab", "abc", "abcd"])
def test_no_strategy_of_one_site_changes_the_best_model_or_meets_the_target(aggregator, honest):
    """The honest sites lie far apart, and agree that round 3 is best. The other site reports in the first round."""
    plan, curve = make_plan(aggregator, target=0.05), [0.4, 0.3, 0.1, 0.2, 0.25]
    for strategy in product([-9.0, 9.0], *[[None, -9.0, 9.0]] * 4):
        evaluations = [
            {site: value + index for index, site in enumerate(honest)} | ({} if sent is None else {"z": sent})
            for value, sent in zip(curve, strategy, strict=True)
        ]
        assert select(plan, evaluations)[:2] == (3, None), strategy


def test_robust_target_counts_a_missing_site_as_the_worst():
    plan = make_plan(TRIMMED, target=0.25)
    everyone, hardest_missing = (
        {"a": 0.1, "b": 0.2, "c": 0.3, "d": 0.4, "e": 0.5},
        {"a": 0.1, "b": 0.2, "c": 0.3, "d": 0.4},
    )
    assert select(plan, [everyone, hardest_missing, everyone])[1] is None
    assert select(plan, [everyone, hardest_missing | {"c": 0.25}, everyone])[1] == 2


def test_target_stays_reachable_if_one_of_three_sites_falls_silent():
    evaluations = [{"a": 0.9, "b": 0.9, "z": 0.9}, {"a": 0.1, "b": 0.6}, {"a": 0.1, "b": 0.4}]
    assert select(make_plan(TRIMMED, target=0.5), evaluations)[:2] == (3, 3)


def test_rule_without_f_warns_if_few_sites_report():
    *_, notices = select(make_plan({"name": "median"}), [{"a": 1, "b": 1, "c": 1, "d": None, "e": None}])
    assert notices["metric_less_robust"].text.startswith("Only 3 of 5 sites report 'loss', so 2 Byzantine")


def test_model_of_one_remaining_site_does_not_stay_best_when_the_others_return():
    alone = [{"a": 0.1}] * 3
    best, _, notices = select(make_plan(), [{"a": 0.5, "b": 0.5, "c": 0.5}, *alone, {"a": 0.3, "b": 0.3, "c": 0.3}])
    assert best == 5
    assert "no longer covers b, c" in notices["metric_sites_changed_1"].text
    assert "that of round 4" in notices["metric_sites_changed_2"].text


@pytest.mark.parametrize(("offline", "best"), [(True, 2), (False, 1)])
def test_last_model_contends_without_an_offline_site_but_not_after_a_failure(offline, best):
    assert select(make_plan(), [{"a": 0.5, "b": 0.5, "c": 0.5}, {"a": 0.4, "b": 0.4}], offline=offline)[0] == best


def test_target_is_reachable_if_another_site_is_missing_each_time():
    evaluations = [
        {site: 1 / number for site in "abcdefgh" if site != gone} for number, gone in enumerate("abcdefgh", 1)
    ]
    assert select(make_plan(target=0.25), evaluations)[:2] == (6, 6)


@pytest.mark.parametrize(
    "partial", [{"a": 0.1, "b": 0.1, "c": 0.1}, {"a": 0.1, "b": 0.1, "c": 0.1, "d": None}], ids=["site", "metric"]
)
def test_masked_means_are_compared_only_over_the_same_sites(partial):
    plan, whole = make_plan(protection="masks", target=0.2), {"a": 0.1, "b": 0.1, "c": 0.1, "d": 2.0}
    assert select(plan, [whole, partial, whole | {"d": 1.0}, partial])[:2] == (3, None)
    best, ended, notices = select(plan, [whole, *[partial] * 4])
    assert (best, ended) == (4, 4)
    assert "that of round 1" in notices["metric_sites_changed_1"].text


def test_changes_of_sites_give_a_bounded_number_of_notices():
    evaluations = [{f"site-{k}": 1.0 for k in range(number)} for number in range(3, 30)]
    *_, notices = select(make_plan(), evaluations, members=evaluations[0])
    assert len(notices) == 6
