"""Feature standardisation for the heart task. Shape suffix: F features."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ...core import configuration
from ...errors import RoundFailed
from ...extensions.analytics.answer import Answers
from ...extensions.analytics.query import Query
from .data import FEATURES, NUM_FEATURES, Patients

SMALLEST_DEVIATION = 1e-3  # avoids dividing by zero for a constant feature


@dataclass(frozen=True, slots=True, eq=False)
class Scaling:
    """The mean and the positive standard deviation of each feature."""

    mean_F: npt.NDArray[np.float32]
    deviation_F: npt.NDArray[np.float32]

    @staticmethod
    def of(mean_F: npt.ArrayLike, variance_F: npt.ArrayLike) -> Scaling:
        """Create a scaling from means and variances."""
        deviation_F = np.maximum(np.sqrt(np.asarray(variance_F, np.float64)), SMALLEST_DEVIATION)
        return Scaling(np.asarray(mean_F, np.float32), deviation_F.astype(np.float32))


# (low, high, scale) in the query: the clipping range and the quantisation steps per unit.
RANGES = {
    "age": (0, 120, 1),
    "resting_bp_mmhg": (0, 300, 1),
    "cholesterol_mg_dl": (0, 700, 1),
    "max_heart_rate": (0, 250, 1),
    "st_depression": (-10, 10, 10),
}
YES_OR_NO = (0, 1, 1)


def scaling_query(min_sites: int) -> Query:
    """Build a query for the mean and variance of every feature. The server learns only the pooled values."""
    statistics = [
        {"kind": kind, "column": feature, "low": low, "high": high, "scale": scale}
        for feature in FEATURES
        for low, high, scale in [RANGES.get(feature, YES_OR_NO)]
        for kind in ("mean", "variance")
    ]
    return configuration.validate(
        Query,
        {
            "name": "scaling",
            "questions": statistics,
            "min_sites": min_sites,
            "max_records_per_site": 10_000,
            "deadline_seconds": 300,
        },
        "the scaling query",
    )


def parse_scaling(answers: Answers) -> Scaling:
    """Convert the result of ``scaling_query``. Raises ``RoundFailed`` if a value was suppressed."""
    values = [answer.estimates[0].value for answer in answers.answers]
    released = [value for value in values if value is not None]
    if len(released) < len(values):
        raise RoundFailed("there are too few patients to release the feature statistics")
    return Scaling.of(released[0::2], released[1::2])


# Rough prior (mean, standard deviation) for adults with chest pain, independent of this dataset.
EXPECTED = {
    "age": (50, 10),
    "resting_bp_mmhg": (130, 20),
    "cholesterol_mg_dl": (200, 50),
    "max_heart_rate": (150, 25),
    "st_depression": (1, 1),
}


def expected_scaling() -> Scaling:
    """Return a data-independent scaling for private runs, where exact statistics would break the guarantee."""
    means, deviations = zip(*(EXPECTED.get(feature, (0.5, 0.5)) for feature in FEATURES), strict=True)
    return Scaling.of(means, np.square(deviations))


UNSCALED = Scaling(np.zeros(NUM_FEATURES, np.float32), np.ones(NUM_FEATURES, np.float32))


def fit_scaling(patients: Patients) -> Scaling:
    """Compute the scaling from local patient records."""
    features_NF = patients.features_NF.astype(np.float64)
    return Scaling.of(features_NF.mean(0), features_NF.var(0))
