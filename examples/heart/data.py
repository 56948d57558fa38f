"""Loading and splitting of the heart disease data.

Shape suffixes: N patients, F = 13 features.
"""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import resources

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError

HOSPITALS = ("cleveland", "hungary", "switzerland", "va-long-beach")
TRAINING_SHARE = 0.66

PLAIN = (
    "age",
    "male",
    "resting_bp_mmhg",
    "cholesterol_mg_dl",
    "fasting_sugar_over_120",
    "max_heart_rate",
    "exercise_angina",
    "st_depression",
)
# One column per level but the first.
ONE_HOT = (("chest_pain", 2), ("chest_pain", 3), ("chest_pain", 4), ("resting_ecg", 1), ("resting_ecg", 2))
FEATURES = (*PLAIN, *(f"{name}_{level}" for name, level in ONE_HOT))
NUM_FEATURES = len(FEATURES)


@dataclass(frozen=True, slots=True, eq=False)
class Patients:
    """Patient records: unscaled features, and a label that is 1 for heart disease and 0 otherwise."""

    features_NF: npt.NDArray[np.float32]
    disease_N: npt.NDArray[np.float32]

    def __len__(self) -> int:
        return len(self.disease_N)

    def of(self, rows: npt.NDArray[np.int64]) -> Patients:
        """Return the patients at the given row indices."""
        return Patients(self.features_NF[rows], self.disease_N[rows])


def load_patients(hospital: str) -> Patients:
    """Load all patients of one of the ``HOSPITALS``."""
    rows = _read_rows(hospital)
    features = [
        [float(row[name]) for name in PLAIN] + [float(int(row[name]) == level) for name, level in ONE_HOT]
        for row in rows
    ]
    return Patients(np.array(features, np.float32), np.array([row["disease"] for row in rows], np.float32))


def split_patients(hospital: str, seed: int) -> tuple[Patients, Patients]:
    """Return a hospital's seeded, stratified split into training (66%) and test patients."""
    patients = load_patients(hospital)
    rng = np.random.default_rng([seed, HOSPITALS.index(hospital)])
    training, test = [], []
    for label in (0.0, 1.0):
        rows = rng.permutation(np.flatnonzero(patients.disease_N == label))
        cut = round(TRAINING_SHARE * len(rows))
        training.append(rows[:cut])
        test.append(rows[cut:])
    return patients.of(np.concatenate(training)), patients.of(np.concatenate(test))


def flamby_split(hospital: str) -> tuple[Patients, Patients]:
    """Return a hospital's training and test patients as split by the FLamby benchmark."""
    patients, tested_N = load_patients(hospital), np.array([row["flamby_test"] == "1" for row in _read_rows(hospital)])
    return patients.of(np.flatnonzero(~tested_N)), patients.of(np.flatnonzero(tested_N))


def pool_patients(groups: Sequence[Patients]) -> Patients:
    """Concatenate groups of patients."""
    return Patients(
        np.concatenate([group.features_NF for group in groups]), np.concatenate([group.disease_N for group in groups])
    )


def _read_rows(hospital: str) -> list[dict[str, str]]:
    if hospital not in HOSPITALS:
        raise ConfigError(f"there is no hospital {hospital!r}", hint=f"choose one of {', '.join(HOSPITALS)}")
    text = resources.files(__package__).joinpath("heart_disease.csv").read_text(encoding="utf-8")
    return [row for row in csv.DictReader(text.splitlines()) if row["hospital"] == hospital]
