"""Model quality in the heart example: federated averaging matches centralised training."""

from __future__ import annotations

from statistics import mean

import pytest
from foedus.examples.heart.baseline import evaluate_model, heart_plan, train_centralised, train_federated, train_local
from foedus.examples.heart.data import HOSPITALS, Patients, pool_patients, split_patients
from foedus.examples.heart.scaling import fit_scaling

pytestmark = pytest.mark.slow

SPLITS = range(5)


def everyone(split: int) -> Patients:
    return pool_patients([split_patients(hospital, split)[0] for hospital in HOSPITALS])


@pytest.fixture(scope="module")
def federated_qualities() -> list:
    return [evaluate_model(train_federated(split, heart_plan()), split) for split in SPLITS]


@pytest.fixture(scope="module")
def centralised_qualities() -> list:
    return [evaluate_model(train_centralised(split), split) for split in SPLITS]


def test_federated_averaging_equals_training_in_one_place(federated_qualities, centralised_qualities) -> None:
    ours = mean(q.accuracy for q in federated_qualities)
    pooled = mean(q.accuracy for q in centralised_qualities)
    assert abs(ours - pooled) <= 0.02
    assert ours >= 0.77


def test_it_ranks_patients_as_well_too(federated_qualities, centralised_qualities) -> None:
    ours = mean(q.auc for q in federated_qualities)
    assert abs(ours - mean(q.auc for q in centralised_qualities)) <= 0.02
    assert ours >= 0.85


def test_it_beats_the_average_hospital_on_its_own(federated_qualities) -> None:
    single = mean(evaluate_model(train_local(hospital, 0), 0).accuracy for hospital in HOSPITALS)
    assert federated_qualities[0].accuracy > single + 0.01


def test_a_hospital_with_one_healthy_patient_still_trains() -> None:
    assert evaluate_model(train_local("switzerland", 0), 0).hospital_accuracy["switzerland"] > 0.8


def test_training_leaves_the_scaling_alone() -> None:
    model, scaling = train_federated(0, heart_plan().model_copy(update={"rounds": 2})), fit_scaling(everyone(0))
    assert model.frozen["mean_F"] == scaling.mean_F.tobytes()
    assert model.frozen["deviation_F"] == scaling.deviation_F.tobytes()
