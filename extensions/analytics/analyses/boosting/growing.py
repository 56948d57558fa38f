"""The server's side of boosting: grow a tree level by level from summed histograms, with XGBoost's split criterion."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass

import numpy as np

from .....errors import AnalysisFailed
from ...answer import Integers
from ..method import Floats, Request, Sums
from .binning import Binning
from .ensemble import GRADIENT_SCALE, LEAF_SCALE, MAX_LEAF, Ensemble, encode_split

MIN_GAIN = 1e-6
CHANCE_GAIN = 2 / np.pi  # the expected gain per category of the best partition of noise with variance 1
RECORDS, GRADIENT, HESSIAN = range(3)


@dataclass(frozen=True, slots=True, kw_only=True)
class Growth:
    """The settings that determine a tree's splits and leaves. ``BoostedTrees`` describes them."""

    learning_rate: float
    reg_lambda: float
    min_child_weight: float
    min_leaf_records: int

    def compute_weights(self, totals: Integers) -> Floats:
        """Return the Newton step of each node. The first axis of ``totals`` has records, gradient and Hessian."""
        weights: Floats = -totals[GRADIENT] / np.maximum(totals[HESSIAN] + self.reg_lambda * GRADIENT_SCALE, 1)
        return weights

    def compute_scores(self, totals: Integers) -> Floats:
        """Return twice the reduction of the loss by each node's Newton step, or -inf if the node is too small."""
        is_allowed = totals[RECORDS] >= self.min_leaf_records
        is_allowed &= totals[HESSIAN] >= self.min_child_weight * GRADIENT_SCALE
        return np.where(is_allowed, -self.compute_weights(totals) * totals[GRADIENT] / GRADIENT_SCALE, -np.inf)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Tree:
    """A tree and its training statistics, by node in the order of ``Ensemble``.

    Attributes:
        splits: The split code of each inner node.
        gains: The gain of each split.
        values: The value that each node would have as a leaf, times ``LEAF_SCALE``.
        covers: The sum of the Hessians in each node.
    """

    splits: Integers
    gains: Floats
    values: Integers
    covers: Floats

    @property
    def leaves(self) -> Integers:
        """The values of the lowest level."""
        return self.values[len(self.splits) :]


def grow_tree(ensemble: Ensemble, growth: Growth, num_records: int) -> Generator[Request, Sums, Tree]:
    """Grow the ensemble's next tree, with one sum per level."""
    num_inner = ensemble.splits.shape[1]
    splits, gains = np.zeros(num_inner, np.int64), np.zeros(num_inner)
    totals = np.zeros((3, 2 * num_inner + 1), np.int64)
    totals[RECORDS, 0] = num_records
    histograms: dict[int, Integers] = {}
    requested, dispersion = [0], 1.0
    for level in range(ensemble.depth):
        first = 2**level - 1
        if requested:
            nodes = [node - first for node in requested]
            sums = yield ensemble.to_request("histograms", level=[level], growing=splits[:first].tolist(), nodes=nodes)
            histograms = _complete_level(_unpack(sums.counts[:-1], ensemble, len(nodes)), requested, histograms, totals)
            if level == 0:
                dispersion = sums.counts[-1] / max(totals[HESSIAN, 0], 1)
        requested = []
        for node in range(first, 2 * first + 1):
            left, right = 2 * node + 1, 2 * node + 2
            found = _find_split(histograms[node], ensemble.binning, growth, dispersion) if node in histograms else None
            if found is None:
                totals[:, left] = totals[:, node]
                continue
            splits[node], gains[node], totals[:, left] = found
            totals[:, right] = totals[:, node] - totals[:, left]
            if totals[RECORDS, [left, right]].max() >= 2 * growth.min_leaf_records:
                requested.append(left if totals[RECORDS, left] <= totals[RECORDS, right] else right)
    values = np.clip(np.rint(growth.learning_rate * growth.compute_weights(totals) * LEAF_SCALE), -MAX_LEAF, MAX_LEAF)
    return Tree(splits=splits, gains=gains, values=values.astype(np.int64), covers=totals[HESSIAN] / GRADIENT_SCALE)


def _unpack(counts: Integers, ensemble: Ensemble, num_nodes: int) -> Integers:
    """Return histograms by node, channel, predictor and bin, padded with empty bins before that of missing values."""
    sums = counts.reshape(ensemble.objective.num_channels, num_nodes, -1)
    if not ensemble.objective.is_binary:
        sums = np.stack([*sums, sums[RECORDS] * GRADIENT_SCALE])
    num_bins = ensemble.binning.num_bins
    is_used = np.arange(num_bins.max() + 1) < num_bins[:, None]
    is_used[:, -1] = True
    histograms = np.zeros((num_nodes, 3, *is_used.shape), np.int64)
    histograms[:, :, is_used] = sums.swapaxes(0, 1)
    return histograms


def _complete_level(
    received: Integers, nodes: list[int], parents: dict[int, Integers], totals: Integers
) -> dict[int, Integers]:
    """Return the histograms of the nodes and of their siblings, by subtraction. At the root, fill in its totals."""
    histograms = dict(zip(nodes, received, strict=True))
    if nodes == [0]:
        totals[GRADIENT:, 0] = histograms[0][GRADIENT:, 0].sum(axis=1)
    else:
        for node in nodes:
            histograms[node + 1 if node % 2 else node - 1] = parents[(node - 1) // 2] - histograms[node]
    for node, histogram in histograms.items():
        if histogram[RECORDS].min() < 0 or (histogram[RECORDS].sum(axis=1) != totals[RECORDS, node]).any():
            raise AnalysisFailed(
                "the sites' counts differ between steps", hint="run the query again while no site's table changes"
            )
    return histograms


def _find_split(
    histogram: Integers, binning: Binning, growth: Growth, dispersion: float
) -> tuple[int, float, Integers] | None:
    """Return the best split's code, its gain and the totals of its left child, or None if no split gains.

    ``dispersion`` is the ratio of the squared gradients to the Hessians, which scales the gains that arise by chance.
    """
    known, missing = histogram[:, :, :-1], histogram[:, :, -1:]
    total = histogram[:, 0].sum(axis=1)
    # The best partition of categories is a cut in the order of their Newton steps.
    order = np.argsort(growth.compute_weights(known) * binning.is_category[:, None], axis=1, kind="stable")
    ordered = np.take_along_axis(known, order[None], axis=2)
    before = np.cumsum(ordered, axis=2) - ordered
    lefts = np.stack([before, before + missing], axis=1)
    scores = growth.compute_scores(lefts) + growth.compute_scores(total[:, None, None, None] - lefts)
    # A cut after the last value has no edge. It equals the cut before the first, with missing values on the left.
    scores[:, np.cumsum(ordered[RECORDS, :, ::-1], axis=1)[:, ::-1] == 0] = -np.inf
    # Among the many partitions of categories, some gain by chance. Compare the predictors without that advantage.
    num_occupied = np.count_nonzero(known[RECORDS], axis=1)
    handicaps = CHANCE_GAIN * dispersion * np.maximum(num_occupied - 2, 0) * binning.is_category
    direction, feature, cut = map(int, np.unravel_index((scores - handicaps[:, None]).argmax(), scores.shape))
    if (best := scores[direction, feature, cut]) == -np.inf:
        return None
    if (gain := float(best - growth.compute_scores(total))) <= MIN_GAIN:
        return None
    left = lefts[:, direction, feature, cut]
    # A node that has seen no missing value sends them to its larger child.
    is_missing_left = direction == 1 if missing[RECORDS, feature, 0] else 2 * left[RECORDS] >= total[RECORDS]
    if binning.is_category[feature]:
        rule = sum(1 << int(bin_) for bin_ in order[feature, cut:] if bin_ < binning.num_bins[feature])
    else:
        # Empty bins after the cut give the same gain. Put the threshold in their middle.
        rule = cut + int(np.flatnonzero(known[RECORDS, feature, cut:])[0]) // 2 if cut else 0
    return encode_split(feature, rule, bool(is_missing_left)), gain, left
