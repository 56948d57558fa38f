"""The schedules that ``select_private_training`` gives plans and jobs."""

import pytest
from foedus.algorithms.private_training.selection import select_private_training
from foedus.client_sdk.task import TrainingJob
from foedus.plan import Plan

TUNED = {"tune": "auto", "target_epsilon": 2}
EXTENDED = Plan(name="a", task="a", rounds=12, privacy=TUNED, algorithm={"name": "auto-tune", "rounds": 6})


def test_an_extension_adds_no_measurements():
    method = select_private_training(EXTENDED)
    assert method.measuring_rounds == [1, 2, 3, 5]
    assert method.num_training_rounds == 5


def test_the_algorithms_options_cannot_change_the_schedule_of_a_job():
    settings = {"training": EXTENDED.training, "privacy": EXTENDED.privacy, "algorithm": EXTENDED.algorithm}
    job = TrainingJob(run="r", round=1, site="a", seed=0, rounds=12, **settings)
    assert select_private_training(job).num_training_rounds == 11


@pytest.mark.parametrize("first", [1, 2, 5, 7, 13])
def test_groups_cover_the_remaining_rounds_and_have_equal_events(first):
    method = select_private_training(EXTENDED)
    groups = method.group_rounds(first, 12)
    assert [number for group in groups for number in group] == list(range(first, 13))
    for group in groups:
        assert len({method.calibrate(100, number).events for number in group}) == 1
