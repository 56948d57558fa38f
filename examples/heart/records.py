"""A hospital's records for federated analytics: the features of its training patients. In ``site.toml``::

[records]
entry = "foedus.examples.heart.records:records_for"
parameters = { hospital = "cleveland" }
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from .data import FEATURES
from .logistic import load_part


def records_for(*, hospital: str, split: int = 0, part: int | None = None) -> dict[str, npt.NDArray[np.float32]]:
    """Return the feature columns of a hospital's training patients, or of one ``part`` of them."""
    training, _ = load_part(hospital, part, split)
    return dict(zip(FEATURES, training.features_NF.T, strict=True))
