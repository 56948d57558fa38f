"""The histograms of the columns stay within the run's ε."""

from dataclasses import replace

import dp_accounting
import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.private_training.selection import select_private_training
from foedus.algorithms.scaling.budget import NOISE_WITHOUT_DP
from foedus.algorithms.scaling.measuring_round import HISTOGRAMS
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.errors import ConfigError, TaskFailed
from foedus.examples.heart.data import FEATURES, HOSPITALS, flamby_split
from foedus.planning.resolver import resolve
from plain_runs import plain_plan
from raw_columns import QUICKSTART, draw, make_task
from replay import make_task as make_heart_task
from replay import measure, record_round
from torch import nn

BY_HAND = {
    "rounds": 5,
    "training": {"steps": 4, "batch_size": 4096},
    "privacy": {"unit": "example", "target_epsilon": 8.0},
}


def resolve_plan(keys):
    return resolve(plain_plan(name="a", task="wards", **keys), 4, make_task().initial(0).layout).plan


def make_job():
    plan = resolve_plan(BY_HAND)
    return foedus.TrainingJob(
        run="a", round=1, site="a", training=plan.training, seed=0, privacy=plan.privacy, rounds=5
    )


class Rows:
    """Records of which one counts as zero. Its missing values would be imputed, so its label is invalid too."""

    def __init__(self, part, blanked=None):
        self.part = part
        self.blanked = blanked

    def __len__(self):
        return len(self.part.disease_N)

    def __getitem__(self, index):
        label = 99 if index == self.blanked else int(self.part.disease_N[index])
        features = torch.tensor(self.part.features_NF[index])
        return features * (np.nan if index == self.blanked else 1), label


@pytest.mark.slow
def test_patient_with_a_stray_value_stays_within_epsilon():
    def build_model():
        return nn.Sequential(foedus.Standardize(13), nn.Linear(13, 32), nn.ReLU(), nn.Linear(32, 2))

    def build_task(hospital, blanked=None):
        train, test = flamby_split(hospital)
        train.features_NF[5, FEATURES.index("max_heart_rate")] = 999
        return make_heart_task(build_model, lambda: Rows(train, blanked), lambda: Rows(test))

    tasks = {hospital: build_task(hospital) for hospital in HOSPITALS}
    # Switzerland has not measured cholesterol, and gives zeros.
    _, (epsilon,) = measure(tasks, "cleveland", [build_task("cleveland", blanked=5)], accept_columns=True)
    assert 3 < epsilon <= 8


@pytest.mark.parametrize("keys", [QUICKSTART, BY_HAND], ids=["automatic", "by hand"])
@pytest.mark.parametrize("size", [30, pytest.param(20_000, marks=pytest.mark.slow)])
def test_all_rounds_together_spend_the_target(keys, size):
    plan = resolve_plan(keys)
    rounds = [select_private_training(plan).calibrate(size, number) for number in range(1, plan.rounds + 1)]
    assert [terms.histograms in terms.events for terms in rounds] == [True] + [False] * (plan.rounds - 1)
    events = [event for terms in rounds for event in terms.events]
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for event in set(events):
        gaussian = dp_accounting.GaussianDpEvent(event.noise_multiplier)
        sampled = dp_accounting.PoissonSampledDpEvent(event.sampling_probability, gaussian)
        accountant.compose(sampled, event.steps * events.count(event))
    assert 7.8 < accountant.get_epsilon(1e-5) < 8.01


class Remembering(nn.Sequential):
    """Mixes the examples of a batch, and carries them over to the next."""

    def __init__(self):
        super().__init__(foedus.Standardize(6), nn.Linear(6, 2))
        self.total = 0.0

    def forward(self, features):
        self.total = self.total + features.nan_to_num().sum()
        return super().forward(features + self.total)


def test_a_person_changes_the_sum_by_at_most_one_and_gets_the_charged_noise():
    def release(first_person):
        columns, outcomes, _ = draw(30 + 20, 0)
        rows = [(torch.tensor(columns[i]), int(outcomes[i]), max(0, i - 20)) for i in range(50)]
        rows = [(x * 1e6 if person == 0 else x, y, person) for x, y, person in rows if person >= first_person]
        task = make_task(model=Remembering, train_data=lambda: rows, person=2, example_losses=None)
        terms = task.private_terms(make_job())
        result, ((exact, deviation, noisy),) = record_round(task, task.initial(0), make_job())
        assert deviation >= terms.events[0].noise_multiplier
        np.testing.assert_allclose(result.extras[HISTOGRAMS], noisy.ravel() / terms.num_examples, rtol=1e-6)
        return exact

    assert float((release(0) - release(1)).norm()) == pytest.approx(1)


def test_histograms_need_their_charge():
    task, job = make_task(3), make_job()
    with pytest.raises(ConfigError, match="has no scale, and this round does not measure"):
        train_model(task, task.initial(0), replace(job, round=2))
    cheaper = replace(task.private_terms(job).histograms, noise_multiplier=50.0)
    with pytest.raises(TaskFailed, match="privacy charge does not apply"):
        train_model(task, task.initial(0), replace(job, charged_rate=1.0, charged_events=(cheaper,)))


def test_histograms_without_dp_sgd_still_have_noise():
    task = make_task(3)
    first, second = (task.train(task.initial(0), replace(make_job(), privacy=None)) for _ in range(2))
    difference = first.num_examples * (first.extras[HISTOGRAMS] - second.extras[HISTOGRAMS])
    assert difference.std() == pytest.approx(2**0.5 * NOISE_WITHOUT_DP, rel=0.1)
    assert dp_accounting.get_epsilon_gaussian(NOISE_WITHOUT_DP, 1e-5) <= 8
