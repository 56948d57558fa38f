"""A site's predictions, and their counts.

Shape suffixes: N predictions, C classes, V ROC curves, K counters.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from .layout import NUM_CALIBRATION_BINS, OFFSET_STEPS, CountLayout, Counts, join_sections
from .ranks import Booleans, Floats, Integers, build_sketch, count_coarse

_CALIBRATION_EDGES = np.linspace(0, 1, NUM_CALIBRATION_BINS + 1)[1:-1]


@dataclass(frozen=True, slots=True, eq=False)
class Predictions:
    """One model's predictions, reduced to what the counts need.

    Attributes:
        totals_3: The numbers of predictions, of entirely correct ones and of those with a NaN score.
        table: The table of the exact layout.
        scores_NV: The log-odds of each curve's class, or NaN where its label is unknown. Empty without an AUC.
            In a regression, the two columns hold the predictions and the targets.
        positive_NV: Whether that class is the true one.
        confidence_N: The predicted probabilities that calibration checks. Empty without calibration.
        occurred_N: Whether the predicted event occurred.
    """

    totals_3: Integers
    table: Integers = field(repr=False)
    scores_NV: Floats = field(repr=False)
    positive_NV: Booleans = field(repr=False)
    confidence_N: Floats = field(repr=False)
    occurred_N: Booleans = field(repr=False)

    @staticmethod
    def merge(parts: Sequence[Predictions]) -> Predictions:
        """Combine the predictions of one or more batches."""
        return Predictions(
            np.sum([part.totals_3 for part in parts], axis=0),
            np.sum([part.table for part in parts], axis=0),
            np.concatenate([part.scores_NV for part in parts]),
            np.concatenate([part.positive_NV for part in parts]),
            np.concatenate([part.confidence_N for part in parts]),
            np.concatenate([part.occurred_N for part in parts]),
        )

    def list_curves(self) -> list[tuple[Floats, Booleans]]:
        """Return the scores of each ROC curve, and which of them are positive."""
        curves = zip(self.scores_NV.T, self.positive_NV.T, ~np.isnan(self.scores_NV.T), strict=True)
        return [(scores_N[known_N], positive_N[known_N]) for scores_N, positive_N, known_N in curves]

    def count(self, layout: CountLayout) -> dict[str, Integers]:
        """Return the sections of a layout."""
        sections = {"table": self.table, "totals": self.totals_3}
        if replace(layout, noisy=False).has_matrix and not layout.has_matrix:
            sections["table"] = tabulate_matrix(self.table)
        if layout.calibration:
            bins_N = np.searchsorted(_CALIBRATION_EDGES, self.confidence_N)
            offsets_N = (self.confidence_N - (bins_N + 0.5) / NUM_CALIBRATION_BINS) * OFFSET_STEPS
            columns = [
                np.bincount(bins_N, one, NUM_CALIBRATION_BINS) for one in (~self.occurred_N, self.occurred_N, offsets_N)
            ]
            sections["calibration"] = np.rint(np.stack(columns, axis=1)).astype(np.int64)
        if layout.ranks:
            width, curves = layout.shapes["ranks"][-1], self.list_curves()
            sections["ranks"] = np.stack(
                [count_coarse(*one) if layout.noisy else build_sketch(*one, width) for one in curves]
            )
        return {name: sections[name] for name in layout.shapes}


class CountedMetrics(dict[str, float]):
    """A site's own metrics, with the predictions behind them. Merging with ``|`` keeps the predictions.

    Args:
        layout: The largest exact layout that the predictions can fill.
        source: The predictions of each model or, if they were made in another process, their counts.
    """

    def __init__(
        self, metrics: Mapping[str, float], layout: CountLayout, source: Sequence[Predictions | Counts]
    ) -> None:
        super().__init__(metrics)
        self.layout, self.source = layout, tuple(source)
        self._encoded: dict[CountLayout, str] = {}

    def with_values(self, metrics: Mapping[str, float]) -> CountedMetrics:
        """Return other metrics with the same predictions."""
        return CountedMetrics(metrics, self.layout, self.source)

    def can_fill(self, layout: CountLayout) -> bool:
        """Return whether the predictions are of the layout's kind, and have what its sections need."""
        own = self.layout
        alike = (own.kind, own.num_classes, len(self.source)) == (layout.kind, layout.num_classes, layout.num_models)
        return alike and own.ranks >= layout.ranks and own.calibration >= layout.calibration

    def list_pairs(self) -> list[Floats]:
        """Return each prediction of the first model with its target, if this is a regression."""
        first = self.source[0]
        if self.layout.kind != "regression" or isinstance(first, Counts):
            return []
        return list(first.scores_NV)

    def count(self, layout: CountLayout) -> Integers:
        """Return the counters of a layout, without noise or its fixed-point scale."""
        sections: list[npt.NDArray[Any]] = []
        for one in self.source:
            if isinstance(one, Counts):
                sections.append(one.restrict(replace(layout, num_models=1)).values_K)
            else:
                sections += one.count(layout).values()
        return join_sections(sections)

    def encode(self, layout: CountLayout) -> str:
        """Return the encoded exact counts. They are cached, since simulated sites may share one test set."""
        if layout.kind == "regression":
            return ""
        if layout not in self._encoded:
            self._encoded[layout] = Counts(layout, self.count(layout)).to_text()
        return self._encoded[layout]

    def __or__(self, other: Any) -> CountedMetrics:  # type: ignore[override]
        return self.with_values({**self, **other})

    def __ror__(self, other: Any) -> CountedMetrics:  # type: ignore[override]
        return self.with_values({**other, **self})


def tabulate_matrix(matrix_CC: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return each class's TP, FP, FN and a zero. With one label per prediction, TN follows from the other rows."""
    hits_C = np.diagonal(matrix_CC)
    return np.stack([hits_C, matrix_CC.sum(axis=0) - hits_C, matrix_CC.sum(axis=1) - hits_C, 0 * hits_C], axis=1)
