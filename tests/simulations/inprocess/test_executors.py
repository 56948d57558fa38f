"""The in-process loop's schedule, and its executors compared with the reference loop."""

import numpy as np
import pytest
from foedus.examples.heart.baseline import run_fedavg
from foedus.plan import Evaluation, LocalTraining
from foedus.simulations.datasets.synthetic import devices
from foedus.simulations.inprocess.loop import run_rounds
from foedus.simulations.simulation import run
from plain_runs import plain_plan
from reference_loop import run_reference

TASKS = devices(count=4)
INITIAL = TASKS["device-1"].initial(0)
TRAINING = LocalTraining(steps=3, batch_size=8, learning_rate=0.05)


class SummingExecutor:
    total = 0

    def train(self, number):
        return number

    def aggregate(self, number, updates):
        self.total += updates

    def evaluate(self, number):
        return {"total": self.total}


def make_plan(**keys):
    return plain_plan(name="test", task="synthetic", rounds=3, training=TRAINING, seed=5, **keys)


@pytest.mark.parametrize(("last", "totals"), [(None, [None, 3, None, 10, 15]), (4, [None, 3, None, 10])])
def test_loop_evaluates_on_schedule_and_ends_when_told(last, totals):
    rounds = run_rounds(SummingExecutor(), 5, Evaluation(every=2), lambda number: number == last)
    assert [round.metrics.get("total") for round in rounds] == totals


def test_synchronous_and_baseline_executors_match_reference():
    expected = run_reference(TASKS, INITIAL, TRAINING, 3, seed=5)
    assert np.abs(expected.trainable_D).max() > 0.01
    for model in (run(make_plan(), TASKS).model, run_fedavg(TASKS, INITIAL, make_plan(), 5)):
        np.testing.assert_allclose(model.trainable_D, expected.trainable_D, atol=1e-6)


def test_gossip_on_complete_graph_matches_unweighted_reference():
    expected = run_reference(TASKS, INITIAL, TRAINING, 3, seed=5, aggregate=lambda rows, _: rows.mean(axis=0))
    model = run(make_plan(coordinator="gossip", gossip={"topology": "full"}), TASKS).model
    np.testing.assert_allclose(model.trainable_D, expected.trainable_D, atol=1e-6)
