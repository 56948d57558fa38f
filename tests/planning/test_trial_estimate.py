"""The duration of a real run, from the rounds of its trial run."""

from foedus.plan import Plan
from foedus.planning.check.duration import extrapolate_seconds


def test_the_setup_counts_once_and_an_evaluation_only_where_it_is_due():
    plan = Plan(name="study", task="risk")  # it evaluates after the rounds 1, 11, 22 and 31
    assert extrapolate_seconds(plan, [50, 20, 2, 2, 9]) == 50 + 20 + 26 * 2 + 3 * 9
    assert extrapolate_seconds(Plan(name="study", task="risk", rounds=3), [50, 20, 9]) == 79
    assert extrapolate_seconds(Plan(name="study", task="risk", rounds=10), [50, 20, 9, 9, 9]) == 70 + 8 * 9
