"""The notice that names a run's algorithm."""

from foedus.algorithms.tuning.run_structure import select_debiasing, with_structure
from foedus.plan import Plan
from foedus.planning.notices.algorithm import state_algorithm
from foedus.planning.resolver import resolve


def test_the_encoded_structure_is_not_shown():
    privacy = {"unit": "example", "target_epsilon": 8, "tune": "auto"}
    plan = resolve(Plan.model_validate({"name": "n", "task": "t", "privacy": privacy}), 5).plan
    settled = with_structure(plan, select_debiasing(plan, "head=2,first=0"))
    assert settled != plan
    assert list(state_algorithm(settled)) == list(state_algorithm(plan))
