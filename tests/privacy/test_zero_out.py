"""Zero-out adjacency: the accountants against references, and what one unit adds to the real mechanisms' sums."""

import math
from dataclasses import replace

import dp_accounting as dp
import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.tuning.algorithm import SETTINGS, STATISTICS
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.client_sdk.dpsgd.ranks import Ranks
from foedus.client_sdk.losses import ClassificationLoss
from foedus.client_sdk.task import TrainingJob
from foedus.privacy.accounting.accountant import epsilon
from foedus.privacy.events import Gaussian, MatrixGaussian, PoissonSampledGaussian
from foedus.privacy.mechanisms import tree
from foedus.privacy.mechanisms.poisson import PoissonSampler
from foedus.privacy.mechanisms.range_estimation import count_magnitudes
from plain_runs import plain_plan
from scipy.stats import norm
from torch.utils.data import Subset, TensorDataset

DELTA = 1e-5
ZERO_OUT = dp.NeighboringRelation.REPLACE_SPECIAL
NUM_UNITS = 12


@pytest.mark.parametrize(("accountant", "slack"), [("pld", 1.01), ("rdp", 1.5)])
def test_one_step_meets_the_definition(accountant, slack):
    """Integrate the hockey-stick divergence between the outputs with a unit and with its blank."""
    outputs, step = np.linspace(-30, 30, 60_001, retstep=True)
    blanked = norm.pdf(outputs, 0, 2)
    present = 0.7 * blanked + 0.3 * norm.pdf(outputs, 1, 2)

    def find_delta(value):
        pairs = (present, blanked), (blanked, present)
        return max(np.maximum(one - math.exp(value) * other, 0).sum() * step for one, other in pairs)

    found = epsilon([PoissonSampledGaussian(noise_multiplier=2, sampling_probability=0.3, steps=1)], DELTA, accountant)
    assert find_delta(found) <= DELTA * 1.0001 < find_delta(found / slack)


def test_composition_matches_the_zero_out_accountant():
    reference = dp.pld.PLDAccountant(ZERO_OUT, 2e-3)
    reference.compose(dp.PoissonSampledDpEvent(0.3, dp.GaussianDpEvent(2.0)), 20).compose(dp.GaussianDpEvent(8.0), 3)
    events = [
        PoissonSampledGaussian(noise_multiplier=2, sampling_probability=0.3, steps=20),
        Gaussian(noise_multiplier=8, releases=3),
    ]
    assert epsilon(events, DELTA) == pytest.approx(reference.get_epsilon(DELTA), rel=1e-3)
    assert epsilon(events, DELTA, "rdp") > reference.get_epsilon(DELTA)


@pytest.mark.parametrize("rounds", [8, 21])
def test_tree_aggregation_matches_the_zero_out_accountant(rounds):
    reference = dp.rdp.RdpAccountant(neighboring_relation=ZERO_OUT)
    reference.compose(dp.SingleEpochTreeAggregationDpEvent(4.0, rounds))
    event = MatrixGaussian(noise_multiplier=4, sensitivity=tree.sensitivity(rounds, rounds))
    assert epsilon([event], DELTA, "rdp") == pytest.approx(reference.get_epsilon(DELTA), rel=1e-3)


def make_task(unit, outlier):
    """Return a task whose first unit has features of the size ``outlier``. A person or a copy has four examples."""
    ids = torch.arange(NUM_UNITS)
    repeated = torch.cat([torch.zeros(3, dtype=torch.int64), ids])
    if unit == "person":
        ids = repeated
    features = torch.randn(len(ids), 4, generator=torch.Generator().manual_seed(0))
    features[ids == 0] = outlier * features[ids == 0].abs()
    data = TensorDataset(features, ids % 2)
    if unit == "copies":
        data = Subset(data, repeated.tolist())
    if unit == "person":
        data = TensorDataset(features, ids % 2, ids)
    loss = ClassificationLoss()
    return foedus.TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(4, 2),
        loss=loss,
        example_losses=loss.per_example,
        train_data=lambda: data,
        person=2 if unit == "person" else None,
    )


@pytest.fixture
def train(monkeypatch):
    """Train from zero weights, without noise, on a fixed sample of the units. A blanked unit is never summed."""
    monkeypatch.setattr(Ranks, "draw_secret", lambda _self: bytes(32))  # the slots decide the order of the sum
    monkeypatch.setattr(GaussianNoise, "add", lambda _self, sums, *_args, **_keys: sums)

    def run(task, plan, sample, round=1, **keys):
        monkeypatch.setattr(PoissonSampler, "draw", lambda self: np.array(sample) % self.num_examples)
        job = TrainingJob(
            run="r", round=round, rounds=6, site="a", seed=0, training=plan.training, privacy=plan.privacy, **keys
        )
        model = task.initial(0)
        result = task.train_privately(replace(model, trainable_D=np.zeros_like(model.trainable_D)), job)
        assert result.num_examples == NUM_UNITS
        return result

    return run


@pytest.mark.parametrize("unit", ["example", "person", "copies"])
def test_a_blanked_unit_moves_a_step_by_the_clip_norm_over_the_expected_batch(train, unit):
    training = {"steps": 1, "batch_size": 4, "learning_rate": 1.0}
    plan = plain_plan(
        name="p", task="t", rounds=6, training=training, privacy={"unit": "example", "noise_multiplier": 1}
    )
    present = train(make_task(unit, 1e3), plan, range(7)).model.trainable_D
    # The blank has other values, so any influence outside the sum would show.
    blanked = train(make_task(unit, -5), plan, range(1, 7)).model.trainable_D
    assert np.linalg.norm(present - blanked) == pytest.approx(plan.privacy.clip_norm / 4, rel=1e-3)
    replaced = train(make_task(unit, -1e3), plan, range(7)).model.trainable_D
    assert np.linalg.norm(present - replaced) == pytest.approx(2 * plan.privacy.clip_norm / 4, rel=1e-3)


@pytest.mark.parametrize("unit", ["example", "person", "copies"])
def test_a_blanked_unit_moves_the_tuning_statistics_by_one(train, unit):
    plan = plain_plan(name="p", task="t", rounds=6, privacy={"tune": "auto", "target_epsilon": 8})
    present = train(make_task(unit, 1e3), plan, range(NUM_UNITS)).extras[STATISTICS]
    blanked = train(make_task(unit, -5), plan, range(1, NUM_UNITS)).extras[STATISTICS]
    assert 0.9 < NUM_UNITS * np.linalg.norm(present - blanked) <= 1 + 1e-5


def test_centred_steps_do_not_depend_on_a_blanked_record(train):
    plan = plain_plan(name="p", task="t", rounds=6, privacy={"tune": "auto", "target_epsilon": 8})
    keys = {"round": 2, "broadcast": {SETTINGS: np.ones(8, np.float32)}}
    one, other = (train(make_task("example", outlier), plan, range(1, NUM_UNITS), **keys) for outlier in (1e3, -5))
    assert one.model.trainable_D.any()
    np.testing.assert_array_equal(one.model.trainable_D, other.model.trainable_D)
    np.testing.assert_equal(dict(one.extras), dict(other.extras))


@pytest.mark.parametrize("value", [0.5, -1e30, math.inf])
def test_a_blanked_person_moves_each_histogram_of_magnitudes_by_one(value):
    highs = {"loss": 5.0, "error": 1.0}
    others = [[{"loss": 1.0, "error": 30.0}]] * 5
    present = count_magnitudes([[dict.fromkeys(highs, value)] * 7, *others], highs)
    assert np.linalg.norm(present - count_magnitudes([[], *others], highs)) == pytest.approx(math.sqrt(len(highs)))
