"""The round in which sites upload the histograms of their columns, and the scale that follows from them.

Shape suffixes: F columns, S the buffers of all ``Standardize`` layers, E extras.
"""

from __future__ import annotations

import numpy as np

from ...errors import ConfigError
from ...models.layout import Layout
from ...models.structure import find_structure
from ...plan import LocalTraining
from ..interface import Extra, Vector
from .histograms import NUM_BINS, estimate_columns

HISTOGRAMS = "column-histograms"
MAX_COLUMNS = 2000


def measures_columns(training: LocalTraining, round: int) -> bool:
    """Return whether a round measures the columns."""
    return bool(training.measured_columns) and round == 1


def bind_round(layout: Layout, training: LocalTraining, round: int) -> Layout:
    """Return a task's or a run's layout as the model of this round has it."""
    return layout.with_needs_scale(measures_columns(training, round))


def require_expected_scale(layout: Layout, training: LocalTraining, round: int) -> None:
    """Raise ConfigError unless the model lacks its scale exactly in the round that measures it."""
    if layout.needs_scale == measures_columns(training, round):
        return
    if not layout.needs_scale:
        raise ConfigError("the model has no columns to measure", hint="remove training.measured_columns")
    raise ConfigError(
        "the model's Standardize layer has no scale, and this round does not measure one",
        hint="submit the plan to a current foedus server, or call the layer's fit method on public data",
    )


def declare_histograms(layout: Layout, round: int) -> tuple[Extra, ...]:
    """Return the vector that follows an algorithm's own extras: the inputs, the targets, and the layers' columns."""
    count = layout.num_columns if layout.needs_scale else 0
    if round == 1 and layout.structure:
        count += find_structure(layout).num_measured
    return (Extra(HISTOGRAMS, count * NUM_BINS, "noisy histograms of its columns", noised=True),) if count else ()


def choose_scale(before_S: Vector, histograms_E: Vector) -> tuple[Vector, list[int]]:
    """Return the layers' buffers, and the columns that stay as they are because the noise hides them."""
    centres_F, scales_F = estimate_columns(histograms_E.astype(np.float64).reshape(-1, NUM_BINS))
    after_F2 = before_S.reshape(-1, 2).copy()
    is_open_F = after_F2[:, 1] == 0
    is_hidden_F = is_open_F & (scales_F == 0)
    scales_F[is_hidden_F] = 1
    after_F2[is_open_F] = np.column_stack([centres_F, scales_F])[is_open_F]
    return after_F2.ravel(), np.flatnonzero(is_hidden_F).tolist()
