"""What a run under the rule "agreement" concludes from its weights and its masked metrics."""

import pytest
from foedus.plan import AggregatorPlan, Plan
from foedus.server.monitoring.notice_sources.weights import check_weights, count_recent_rounds, relate_weights
from foedus.server.rounds.comparison import Score
from foedus.server.rounds.model_selection import Attendance, Selection, has_reached_target, update_selection
from plain_runs import plain_keys


def name_sites(weights, **parameters):
    window = count_recent_rounds(AggregatorPlan(name="agreement", f=1, parameters=parameters))
    entries = [(n, site, one) for n, weight in enumerate(weights, 1) for site, one in (("a", 0.4), ("b", weight))]
    return [notice.text for notice in check_weights(relate_weights(entries), len(weights), "3fa9", window)]


def test_a_site_that_keeps_losing_weight_is_named_with_the_command():
    (text,) = name_sites([0.4, 0.19, None, 0.01, 0.1])
    assert text.startswith("b kept opposing")
    assert "may simply have other patients" in text
    assert "'foedus run amend 3fa9 --remove-site b'" in text


@pytest.mark.parametrize("weights", [[0.01, 0.01], [0.21] * 6, [None] * 5, [0.01] * 5 + [0.4] * 3])
def test_a_brief_mild_or_past_loss_is_not_named(weights):
    assert name_sites(weights) == []


@pytest.mark.parametrize(("rounds", "needed"), [(6, 3), (31, 13), (500, 13)])
def test_a_longer_run_needs_more_low_weights(rounds, needed):
    assert not name_sites([0.4] * 3 + [0.01] * (needed - 1), rounds=rounds)
    assert name_sites([0.4] * 3 + [0.01] * needed, rounds=rounds)


@pytest.mark.parametrize("later", [0.1, None])
@pytest.mark.parametrize(("rule", "best", "ends"), [("agreement", 3, False), ("trimmed-mean", 1, True)])
def test_a_forged_masked_sum_cannot_keep_the_untrained_model(rule, best, ends, later):
    evaluation = {"protection": "masks", "metric": "accuracy", "target": 0.9}
    values = {"name": "t", "task": "t", "rounds": 3, "aggregator": {"name": rule, "f": 1}, "evaluation": evaluation}
    plan, sites, selection = (
        Plan.model_validate(plain_keys(values | {"training": {"steps": 1}})),
        frozenset("abcde"),
        Selection(),
    )
    for number, value in enumerate([1.0, later, later], 1):
        selection = update_selection(plan, selection, Score(number, value, sites), Attendance(sites, sites)).selection
    assert (selection.best.round, has_reached_target(plan, selection)) == (best, ends)


@pytest.mark.parametrize(("error", "last", "best"), [(0.0, 0.05, 1), (0.03, 0.05, 3), (0.03, 0.5, 2)])
def test_a_lucky_draw_of_noise_does_not_keep_an_early_model_the_best(error, last, best):
    plan = Plan.model_validate(plain_keys({"name": "t", "task": "t", "rounds": 3, "training": {"steps": 1}}))
    sites, selection = frozenset("abcd"), Selection()
    for number, value in enumerate([0.0, 0.06, last], 1):
        score = Score(number, value, sites, dict.fromkeys(sites, (50, value)), error=error)
        selection = update_selection(plan, selection, score, Attendance(sites, sites)).selection
    assert Selection.from_json(selection.to_json()).best.round == best
