"""The choice of the best model, and the changes that a review reports about ported code."""

import pytest
from foedus.plan import Plan
from foedus.planning.ported_training import BestMetric, PortedTraining, adopt_best_metric, list_changes
from opt_outs import PLAIN

BY_F1 = PortedTraining(best_metric=BestMetric("f1", "max"))
AUTO = {"privacy": {"tune": "auto", "target_epsilon": 8.0}}


def make_plan(**keys):
    training = {} if "privacy" in keys else {"training": {"epochs": 1}}
    return Plan.model_validate(PLAIN | {"name": "p", "task": "t", "rounds": 3} | training | keys)


def test_adopted_metric_causes_no_warning():
    plan = adopt_best_metric(make_plan(), BY_F1)
    assert (plan.evaluation.metric, plan.evaluation.goal) == ("f1", "max")
    assert not list_changes(plan, BY_F1).warnings


@pytest.mark.parametrize("evaluation", [{"metric": "loss"}, {"metric": "auc"}, {"target": 0.1}, {"every": 0}])
def test_plan_keeps_its_own_choice(evaluation):
    plan = make_plan(evaluation=evaluation)
    assert adopt_best_metric(plan, BY_F1) == plan


def test_private_plan_adopts_only_a_metric_that_it_can_measure():
    plan = adopt_best_metric(make_plan(**AUTO), BY_F1)
    assert plan.evaluation.metric == "loss"
    (warning,) = list_changes(plan, BY_F1).warnings
    assert 'evaluation.metric = "f1"' in warning
    counted = PortedTraining(best_metric=BestMetric("f1", "max", allows_noise=True))
    assert adopt_best_metric(plan, counted).evaluation.metric == "f1"


def test_dp_sgd_is_stated_without_a_warning():
    changes = list_changes(make_plan(**AUTO), PortedTraining())
    assert not changes.warnings
    assert any("DP-SGD" in note for note in changes.notes)


def test_task_that_was_not_ported_has_no_changes():
    changes = list_changes(make_plan(**AUTO), None)
    assert changes.warnings + changes.notes == ()


def test_plan_in_steps_may_reach_any_epoch():
    assert list_changes(make_plan(training={"steps": 1}), PortedTraining(unfreeze_epoch=50)).warnings


def test_keys_that_a_flower_client_ignores_are_named():
    flower = PortedTraining(has_own_loop=True)
    assert not list_changes(make_plan(), flower).warnings
    (warning,) = list_changes(make_plan(training={"epochs": 3}), flower).warnings
    assert "training.epochs" in warning
