"""A site's side of boosting: apply the trees to its records, and sum their gradients by node and bin."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from ...answer import Integers
from ..method import Floats, Request
from .binning import Binning
from .ensemble import Ensemble, descend, read_splits, sum_squares
from .inputs import read_integers


def read_level(request: Request, ensemble: Ensemble) -> tuple[Integers, Integers]:
    """Return the splits of the unfinished tree, and the nodes of its next level whose histograms are requested."""
    width = 1 << int(read_integers(request, "level", 0, ensemble.depth - 1, 1)[0])
    nodes = read_integers(request, "nodes", 0, width - 1)
    if not len(nodes) or (np.diff(nodes // 2) <= 0).any():
        raise ValueError("the request's nodes must be in order, with at most one of two siblings")
    return read_splits(request, "growing", width - 1, ensemble.binning), nodes


class BinnedRecords:
    """Records in one binning. Results depend only on the arguments, and reuse the previous call's work if they can."""

    def __init__(self, binning: Binning, columns: Sequence[Floats], outcomes: Floats, rows: npt.NDArray[np.intp]):
        self._binning, self.outcomes = binning, outcomes[rows]
        self._bins_FR = np.array([binning.assign(index, column[rows]) for index, column in enumerate(columns)])
        self._ensemble: Ensemble | None = None
        self._outputs = np.zeros(len(rows), np.int64)
        self._derivatives: Floats | None = None
        self._splits = np.zeros(0, np.int64)
        self._nodes = np.zeros(len(rows), np.int64)

    def has_binning(self, binning: Binning) -> bool:
        """Return whether these records are in the given bins."""
        return all(map(np.array_equal, self._binning.tables, binning.tables))

    def locate(self, splits: Integers) -> Integers:
        """Return each record's node in the level below ``splits``, which are the upper levels of a tree."""
        if not _starts_with(splits, self._splits):
            self._splits, self._nodes = splits[:0], np.zeros_like(self._nodes)
        while (done := len(self._splits)) < len(splits):
            self._nodes = descend(self._nodes, splits[done : 2 * done + 1], self._bins_FR, self._binning)
            self._splits = splits[: 2 * done + 1]
        return self._nodes

    def apply(self, ensemble: Ensemble) -> Integers:
        """Return the sum of each record's leaves."""
        known, done, outputs = self._ensemble, 0, np.zeros_like(self._outputs)
        if known and _starts_with(ensemble.splits, known.splits) and _starts_with(ensemble.leaves, known.leaves):
            done, outputs = len(known.splits), self._outputs
        for splits, leaves in zip(ensemble.splits[done:], ensemble.leaves[done:], strict=True):
            outputs = outputs + leaves.take(self.locate(splits))
        if known is None or outputs is not self._outputs or ensemble.objective != known.objective:
            self._derivatives = None
        self._ensemble, self._outputs = ensemble, outputs
        return outputs

    def sum_histograms(self, ensemble: Ensemble, growing: Integers, nodes: Integers) -> Integers:
        """Return the counts and the derivatives' sums by channel, node and bin, and then the nodes' ``sum_squares``."""
        outputs = self.apply(ensemble)
        if self._derivatives is None:
            self._derivatives = ensemble.objective.differentiate(outputs, self.outcomes)
        slot_of_node = np.full(len(growing) + 1, -1)
        slot_of_node[nodes] = np.arange(len(nodes))
        slots = slot_of_node.take(self.locate(growing))
        rows = np.flatnonzero(slots >= 0)
        slots, derivatives = slots.take(rows), self._derivatives.take(rows, axis=1)
        channels, parts = (None, *derivatives), []
        for bins, num_bins in zip(self._bins_FR, self._binning.num_bins + 1, strict=True):
            cells = slots * num_bins + bins.take(rows)
            # The float64 sums are exact, because they are integers below 2^53.
            sums = [np.bincount(cells, weights, len(nodes) * num_bins) for weights in channels]
            parts.append(np.array(sums, np.int64).reshape(len(channels), len(nodes), num_bins))
        return np.append(np.concatenate(parts, axis=2), sum_squares(derivatives[0]))


def _starts_with(array: Integers, prefix: Integers) -> bool:
    return np.array_equal(array[: len(prefix)], prefix)
