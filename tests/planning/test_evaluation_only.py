"""Plans with rounds = 0 keep what evaluation reads, and refuse the protections that would cover nothing."""

import foedus
import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from validated_sites import task_for


def make_plan(**keys):
    return validate(Plan, {"name": "check", "task": "toy", "rounds": 0} | keys, "the plan")


@pytest.mark.parametrize(("rounds", "every"), [(0, 1), (0, 5), (1, 1), (7, 3), (6, 3), (2, 9), (4, 0)])
def test_the_number_of_evaluations_is_that_of_the_due_rounds(rounds, every):
    plan = make_plan(rounds=rounds, privacy=None, training={"steps": 1}, evaluation={"every": every})
    due = [plan.evaluation.due(number, rounds) for number in range(1, plan.last_round + 1)]
    assert (plan.trains, plan.num_evaluations) == (rounds > 0, sum(due))


def test_a_plan_that_does_nothing_is_invalid():
    with pytest.raises(ConfigError, match="evaluates nothing"):
        make_plan(evaluation={"every": 0})


def test_a_plan_that_only_evaluates_takes_no_defence_of_training():
    plan = make_plan()
    assert (plan.privacy, plan.protection, plan.aggregator.name) == (None, "none", "mean")


def test_training_settings_are_dropped_with_one_warning():
    plan = make_plan(
        training={"epochs": 3, "learning_rate": 0.5, "keep_optimizer_state": True, "parameters": {"crop": 96}},
        algorithm="scaffold",
        server_optimizer={"name": "fedadam"},
        compression={"name": "int8"},
        evaluation={"every": 5, "target": 0.1},
    )
    spec = resolve(plan, 4)
    assert spec.plan == resolve(make_plan(training={"parameters": {"crop": 96}}), 4).plan
    (warning,) = [notice.text for notice in spec.notices if notice.level == "warning"]
    keys = ["epochs", "learning_rate", "keep_optimizer_state", "every", "target", "algorithm", "server_optimizer"]
    assert all(key in warning for key in [*keys, "compression"])
    assert "parameters" not in warning
    again = resolve(spec.plan, 4)
    assert (again.plan, again.recorded_notices) == (spec.plan, ())


def test_protections_of_training_are_refused_together():
    plan = make_plan(protection="auto", aggregator={"name": "robust"}, privacy={"tune": "auto", "target_epsilon": 8})
    with pytest.raises(ConfigError) as refusal:
        resolve(plan, 5)
    assert set(refusal.value.rules) == {f"evaluation-only/{key}" for key in ("protection", "aggregator", "privacy")}


@pytest.mark.parametrize(
    ("keys", "rule"),
    [
        ({"coordinator": "asynchronous", "buffer": {"size": 2}}, "evaluation-only/coordinator"),
        ({"coordinator": "gossip", "gossip": {}}, "evaluation-only/coordinator"),
        ({"split": {"cut": "2"}}, "evaluation-only/split"),
        ({"secure": {"min_sites": 4}}, "no-effect/secure"),
        ({"evaluation": {"protection": "masks"}, "cohort": {"sites": ["a", "b"]}}, "evaluation-only/masked-sites"),
        ({"evaluation": {"protection": "masks"}, "cohort": {"count": 2}}, "evaluation-only/masked-cohort"),
    ],
)
def test_other_conflicts(keys, rule):
    with pytest.raises(ConfigError) as refusal:
        resolve(make_plan(**keys), 5)
    assert rule in refusal.value.rules


@pytest.mark.parametrize(("secure", "needed"), [({}, 3), ({"min_sites": 5}, 5)])
def test_masked_metrics_wait_for_enough_sites_to_unmask_them(secure, needed):
    fitted = resolve(make_plan(evaluation={"protection": "masks"}, secure=secure), 6).plan
    assert fitted.cohort.sites_needed == needed
    assert resolve(fitted, 6).plan == fitted


def test_a_simulation_is_refused():
    with pytest.raises(ConfigError, match="1 or more rounds"):
        foedus.simulate({"anna": task_for(site="anna")}, {"rounds": 0})
