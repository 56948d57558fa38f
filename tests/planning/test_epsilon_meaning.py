"""A study gets the bounds of Gaussian noise only if all of its noise is Gaussian."""

import math

import pytest
from foedus.core.parameters import STATISTICS
from foedus.plan import Plan
from foedus.planning.epsilon_meaning import explain_epsilon

PLAN = Plan.model_validate({"name": "p", "task": "t", "privacy": {"target_epsilon": 8}}).model_dump(mode="json")


def test_figures_are_rounded_up():
    membership, changed = explain_epsilon(8, 1e-5, PLAN)
    assert "at most 25.5% of the members at 1% false alarms" in membership
    assert "ε = 18.8 at δ = 1.6e-05" in changed


@pytest.mark.parametrize(
    "plan",
    [
        None,
        PLAN | {"privacy": {"noise": "shared"}},
        PLAN | {"secure": {"noise": "skellam"}},
        PLAN | {"training": {"parameters": {STATISTICS: "{}"}}},
    ],
)
def test_discrete_noise_gets_the_general_bounds(plan):
    assert "no limit" in explain_epsilon(8, 1e-5, plan)[0]
    membership, changed = explain_epsilon(1, 1e-5, plan)
    assert "at most 2.72%" in membership
    assert "ε = 2 at δ = 3.8e-05" in changed


@pytest.mark.parametrize("epsilon", [None, 0, 1e4, math.inf])
def test_nothing_is_claimed_without_a_useful_epsilon(epsilon):
    assert explain_epsilon(epsilon, 1e-5, PLAN) == []
