"""Along a run of the quickstart's plan, no patient loses more than the plan's ε. See ``replay.py`` for the method."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus.examples.heart.data import FEATURES, HOSPITALS, flamby_split
from replay import make_task, measure
from sklearn.preprocessing import StandardScaler
from torch.utils.data import TensorDataset

SITE = "cleveland"
OUTLIER = 5  # this patient's heart rate is entered as 999
ORDINARY = 6


def build_model():
    return torch.nn.Sequential(torch.nn.Linear(13, 32), torch.nn.ReLU(), torch.nn.Linear(32, 2))


def build_task(hospital, *, fits_scaler, blanked=None):
    train, test = flamby_split(hospital)
    if hospital == SITE:
        train.features_NF[OUTLIER, FEATURES.index("max_heart_rate")] = 999
    if blanked is not None:  # a scaler skips this row, and DP-SGD counts it as zero
        train.features_NF[blanked] = np.nan
    reference = train if fits_scaler else flamby_split(SITE)[1]
    scaler = StandardScaler().fit(reference.features_NF)

    def load(part):
        return TensorDataset(torch.tensor(scaler.transform(part.features_NF)), torch.tensor(part.disease_N).long())

    return replace(make_task(build_model, lambda: load(train), lambda: load(test)), public_preprocessing=True)


def measure_patients(patients, *, fits_scaler, **plan):
    tasks = {hospital: build_task(hospital, fits_scaler=fits_scaler) for hospital in HOSPITALS}
    neighbours = [build_task(SITE, fits_scaler=fits_scaler, blanked=patient) for patient in patients]
    return measure(tasks, SITE, neighbours, **plan)[1]


@pytest.mark.parametrize("rounds", [3, pytest.param("auto", marks=pytest.mark.slow)])
def test_no_patient_exceeds_the_plans_epsilon(rounds):
    epsilons = measure_patients([OUTLIER, ORDINARY], fits_scaler=False, rounds=rounds)
    assert 1 < max(epsilons) <= 8


@pytest.mark.slow
def test_replay_notices_a_scaler_that_is_fitted_at_the_site():
    (epsilon,) = measure_patients([OUTLIER], fits_scaler=True, rounds=3)
    assert epsilon > 16
