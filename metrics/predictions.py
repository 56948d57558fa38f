"""A site's predictions, and their counts.

Shape suffixes: N predictions, C classes, V ROC curves, K counters, S scans, M masks, B bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from .layout import NUM_CALIBRATION_BINS, OFFSET_STEPS, CountLayout, Counts, join_sections
from .ranks import Booleans, Floats, Integers, build_sketch, count_coarse
from .segmentation import NUM_POINTS, Masks, score_fixed_mask, score_scans, sum_scores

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
        overlaps: A row with the TP, FP and FN of each structure of each scan. Empty without a segmentation.
        masks_MB: The true mask of each of these structures that is not empty, on the common grid.
    """

    totals_3: Integers
    table: Integers = field(repr=False)
    scores_NV: Floats = field(repr=False)
    positive_NV: Booleans = field(repr=False)
    confidence_N: Floats = field(repr=False)
    occurred_N: Booleans = field(repr=False)
    overlaps: Integers = field(default_factory=lambda: np.zeros((0, 3), np.int64), repr=False)
    masks_MB: Masks = field(default_factory=lambda: np.zeros((0, NUM_POINTS // 8), np.uint8), repr=False)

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
            np.concatenate([part.overlaps for part in parts]),
            np.concatenate([part.masks_MB for part in parts]),
        )

    def score_scans(self, layout: CountLayout, metric: str = "dice") -> Floats:
        """Return a row for each scan, with the mean of a metric over the structures and then each one's value."""
        return score_scans(self.overlaps.reshape(-1, len(layout.indices), 3), metric)

    def score_fixed_mask(self, layout: CountLayout, weights_S: Floats | None = None) -> Floats:
        """Return the sums of Dice and of 1 - Dice over the scans, for the best fixed mask."""
        present_SC = ~np.isnan(self.score_scans(layout)[:, 1:])
        return score_fixed_mask(present_SC, self.masks_MB, np.ones(len(present_SC)) if weights_S is None else weights_S)

    def _count_scans(self, layout: CountLayout) -> dict[str, Integers]:
        """Noisy counts are those of one privacy unit: means over its scans, without the fixed mask of all units."""
        sums = {"fixed_mask": np.zeros(2) if layout.noisy else self.score_fixed_mask(layout)}
        for name in layout.scan_metrics:
            sums[name] = sum_scores(self.score_scans(layout, name))
            if layout.noisy:
                sums[name] /= np.maximum(sums[name][:, :2].sum(axis=1, keepdims=True), 1)
        return {name: np.rint(one * OFFSET_STEPS).astype(np.int64) for name, one in sums.items()}

    def list_curves(self) -> list[tuple[Floats, Booleans]]:
        """Return the scores of each ROC curve, and which of them are positive."""
        curves = zip(self.scores_NV.T, self.positive_NV.T, ~np.isnan(self.scores_NV.T), strict=True)
        return [(scores_N[known_N], positive_N[known_N]) for scores_N, positive_N, known_N in curves]

    def count(self, layout: CountLayout) -> dict[str, Integers]:
        """Return the sections of a layout."""
        sections = {"table": self.table, "totals": self.totals_3}
        if replace(layout, noisy=False).has_matrix and not layout.has_matrix:
            sections["table"] = tabulate_matrix(self.table)
        if layout.is_segmentation:
            sections |= self._count_scans(layout)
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
        return (
            alike and own.ranks >= layout.ranks and own.calibration >= layout.calibration and own.rates >= layout.rates
        )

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
