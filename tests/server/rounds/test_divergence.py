"""A diverging private loss is told from noise, and a Byzantine site cannot pause a robust run."""

import numpy as np
import pytest
from foedus.core.notice import Notice
from foedus.plan import Plan
from foedus.server.model_update.algorithm_step import ALGORITHM_ALARM
from foedus.server.rounds.divergence import LOSS_DIVERGED, Reading, check_divergence, read_reports
from foedus.server.rounds.pausing import describe_pause, find_cause
from plain_runs import plain_keys

ERRORS = {"anna": 0.6, "bert": 0.2, "carl": 0.05}


def make_plan(rule="mean", **keys):
    aggregator = {"name": rule, **({"f": 1} if rule == "trimmed-mean" else {})}
    plan = {"name": "p", "task": "t", "rounds": 6, "training": {"steps": 1}, "aggregator": aggregator}
    return Plan.model_validate(plain_keys(plan | keys))


def draw(rng, loss, **forged):
    own = {site: Reading(rng.normal(loss, error), error) for site, error in ERRORS.items()}
    return {"loss": own | {site: Reading(value, 1e-9) for site, value in forged.items()}}


def count_alarms(plan, losses, **forged):
    rng = np.random.default_rng(0)
    return sum(
        check_divergence(plan, draw(rng, losses[0]), [draw(rng, loss, **forged) for loss in losses[1:]]) is not None
        for _ in range(300)
    )


def test_only_a_lasting_rise_beyond_the_noise_counts():
    plan = make_plan()
    assert count_alarms(plan, [0.7, 2.5, 2.5]) == 300
    assert count_alarms(plan, [0.7, 1.3, 1.3]) == 0
    assert count_alarms(plan, [0.7, 2.5, 0.5]) == 0
    assert count_alarms(plan, [-3.0, -2.5, -2.5]) == 0


@pytest.mark.parametrize("rule", ["median", "trimmed-mean"])
@pytest.mark.parametrize("site", ERRORS)
def test_one_site_cannot_fake_divergence_under_a_robust_rule(rule, site):
    assert count_alarms(make_plan(rule), [0.7, 0.7, 0.7], **{site: 1e6}) == 0
    assert count_alarms(make_plan(rule), [0.7, 5.0, 5.0]) == 300


def test_a_model_whose_accuracy_rises_has_not_diverged():
    first = {"loss": {"anna": Reading(0.3, 0.01)}, "accuracy": {"anna": Reading(0.6, 0.01)}}
    later = {"loss": {"anna": Reading(0.9, 0.01)}, "accuracy": {"anna": Reading(0.8, 0.01)}}
    assert check_divergence(make_plan(), first, [later, later]) is None


def test_a_loss_that_leaves_its_bounds_has_diverged():
    plan = make_plan(evaluation={"privacy": {"bounds": {"loss": (0, 5)}, "noise_multiplier": 1.0}})
    first, later = (read_reports(plan, [(site, 100, one) for site in ERRORS], {}) for one in ({"loss": 0.7}, {}))
    assert check_divergence(plan, first, [later, later]) is not None
    assert check_divergence(plan, later, [later, later]) is None


def test_exact_metrics_are_not_read():
    assert read_reports(make_plan(), [("anna", 100, {"loss": 9.0})], {}) == {}


def test_each_cause_pauses_once():
    cause = Notice(ALGORITHM_ALARM, "text")
    assert find_cause(make_plan(), [cause]) == cause
    assert find_cause(make_plan(), [cause, describe_pause(cause, 1)]) is None


def test_a_masked_sum_cannot_pause_a_robust_run():
    cause, masked = Notice(LOSS_DIVERGED, "text"), {"evaluation": {"protection": "masks"}, "cohort": {"minimum": 4}}
    assert find_cause(make_plan(**masked), [cause]) == cause
    assert find_cause(make_plan("median", **masked), [cause]) is None


def test_one_of_four_evaluations_can_show_divergence():
    plan = make_plan(rounds=31, evaluation={"every": 11, "first": True})
    assert count_alarms(plan, [0.7, 2.5]) == 300
    assert count_alarms(plan, [0.7, 1.3]) == 0
    assert count_alarms(make_plan(rounds=31, evaluation={"every": 2, "first": True}), [0.7, 0.7, 2.5]) == 0
