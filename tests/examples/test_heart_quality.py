"""The example's claim: federated averaging is as good as having all patients in one place."""

from __future__ import annotations

from statistics import mean

import pytest
from foedus.examples.heart.baseline import alone, centralised, heart_plan, quality, simulated
from foedus.examples.heart.data import HOSPITALS, Patients, together, training_and_test
from foedus.examples.heart.scaling import scaling_of

pytestmark = pytest.mark.slow

SPLITS = range(5)


def everyone(split: int) -> Patients:
    return together([training_and_test(hospital, split)[0] for hospital in HOSPITALS])


@pytest.fixture(scope="module")
def federated_qualities() -> list:
    return [quality(simulated(split, heart_plan()), split) for split in SPLITS]


@pytest.fixture(scope="module")
def centralised_qualities() -> list:
    return [quality(centralised(split), split) for split in SPLITS]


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
    single = mean(quality(alone(hospital, 0), 0).accuracy for hospital in HOSPITALS)
    assert federated_qualities[0].accuracy > single + 0.01


def test_training_leaves_the_scaling_alone() -> None:
    model, scaling = simulated(0, heart_plan().model_copy(update={"rounds": 2})), scaling_of(everyone(0))
    assert model.frozen["mean_F"] == scaling.mean_F.tobytes()
    assert model.frozen["deviation_F"] == scaling.deviation_F.tobytes()
