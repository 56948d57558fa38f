"""The model as it is sent to the sites: its objective, bins and trees.

A tree is complete and stored level by level: node i has the children 2i + 1 and 2i + 2. A request therefore cannot
describe a cycle. A node without a split sends all its records to the left.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from .....columns.dictionary import Variable
from ...answer import Integers
from ...shape import MAX_STEPS
from ..method import Floats, Request
from .binning import MAX_CATEGORY_BINS, Binning, Bins
from .inputs import read_integers

FEATURE_BITS = 10
MAX_SPLIT_CODE = 1 << (MAX_CATEGORY_BINS + 1 + FEATURE_BITS)
GRADIENT_SCALE = 1 << 20  # gradients are integers, so sums and their differences are exact
LEAF_SCALE = 1 << 16  # leaves are integers, so a cached prediction equals a fresh one
MAX_LEAF = 99_999_999


@dataclass(frozen=True, slots=True)
class Objective:
    """The logistic loss of a binary outcome, or the squared error of a standardised numeric one.

    Attributes:
        is_binary: Whether the outcome is 0 or 1.
        centre: The prediction before the first tree, in log odds if the outcome is binary.
        scale: The unit of the trees' outputs.
    """

    is_binary: bool
    centre: float
    scale: float = 1.0

    @classmethod
    def read(cls, request: Request) -> Objective:
        """Return a request's objective, or raise ``ValueError``."""
        values = request.inputs.get("objective", ())
        if len(values) != 3 or values[0] not in (0, 1) or not 1e-30 <= values[2] <= 1e30 or abs(values[1]) > 1e30:
            raise ValueError("the request's objective must be 0 or 1, a centre and a positive scale")
        return cls(bool(values[0]), values[1], values[2])

    def to_request(self, stage: str, **others: list[int]) -> Request:
        """Return a request that ``read`` accepts."""
        objective = [float(self.is_binary), self.centre, self.scale]
        return Request.model_validate({"stage": stage, "inputs": {"objective": objective, **others}})

    @property
    def num_channels(self) -> int:
        """Sums per bin: records, gradients, and Hessians unless they are all 1."""
        return 3 if self.is_binary else 2

    def predict(self, outputs: Integers) -> Floats:
        """Return the risks or the predicted values, from the sums of the records' leaves."""
        margins = self.centre + outputs.astype(np.float64) * (self.scale / LEAF_SCALE)
        return 1 / (1 + np.exp(-np.clip(margins, -50, 50))) if self.is_binary else margins

    def differentiate(self, outputs: Integers, outcomes: Floats) -> Floats:
        """Return a row of gradients, and one of Hessians if the outcome is binary, rounded to integers."""
        predicted, limit = self.predict(outputs), MAX_STEPS // max(len(outcomes), 1)
        rows = [(predicted - outcomes) / self.scale]
        if self.is_binary:
            rows.append(predicted * (1 - predicted))
        return np.clip(np.rint(np.array(rows) * GRADIENT_SCALE), -limit, limit)


@dataclass(frozen=True, slots=True, eq=False)
class Ensemble:
    """A model of equally deep trees.

    Attributes:
        objective: Its loss.
        binning: The bins that its splits refer to.
        splits: One row of split codes per tree; see ``encode_split``.
        leaves: One row of leaf values per tree, times ``LEAF_SCALE``.
    """

    objective: Objective
    binning: Binning
    splits: Integers
    leaves: Integers

    @classmethod
    def start(cls, objective: Objective, binning: Binning, depth: int) -> Ensemble:
        """Return a model without trees."""
        return cls(objective, binning, np.zeros((0, 2**depth - 1), np.int64), np.zeros((0, 2**depth), np.int64))

    @classmethod
    def read(
        cls, request: Request, variables: Sequence[Variable], *, max_trees: int, max_depth: int, max_bins: int
    ) -> Ensemble:
        """Return a request's model, or raise ``ValueError``."""
        binning = Binning.read(request, variables, max_bins)
        num_trees = int(read_integers(request, "trees", 0, max_trees, 1)[0])
        width = 1 << int(read_integers(request, "depth", 1, max_depth, 1)[0])
        splits = read_splits(request, "splits", num_trees * (width - 1), binning)
        leaves = read_integers(request, "leaves", -MAX_LEAF, MAX_LEAF, num_trees * width)
        return cls(Objective.read(request), binning, splits.reshape(-1, width - 1), leaves.reshape(-1, width))

    @property
    def depth(self) -> int:
        """The number of levels of splits."""
        return int(self.splits.shape[1]).bit_length()

    def add_tree(self, splits: Integers, leaves: Integers) -> Ensemble:
        """Return the model with one more tree."""
        return Ensemble(
            self.objective, self.binning, np.vstack([self.splits, splits]), np.vstack([self.leaves, leaves])
        )

    def to_request(self, stage: str, **others: list[int]) -> Request:
        """Return a request that carries the whole model, since a site may have restarted."""
        return self.objective.to_request(
            stage,
            **self.binning.to_inputs(),
            trees=[len(self.splits)],
            depth=[self.depth],
            splits=self.splits.ravel().tolist(),
            leaves=self.leaves.ravel().tolist(),
            **others,
        )


def sum_squares(gradients: Floats) -> int:
    """Return the sum of the squared gradients, in the unit of a gradient."""
    return int(min(np.rint(np.square(gradients) / GRADIENT_SCALE).sum(), MAX_STEPS))


def encode_split(feature: int, rule: int, is_missing_left: bool) -> int:
    """Return a split as one positive integer. The code of a node without a split is 0.

    The rule of a number is the first bin that goes right. That of a category has a bit for each bin that goes right.
    """
    return 1 + (((2 * rule + is_missing_left) << FEATURE_BITS) | feature)


def decode_splits(codes: Integers) -> tuple[Integers, Integers, npt.NDArray[np.bool_]]:
    """Return the feature, the rule and the direction of missing values of each split."""
    fields = np.maximum(codes - 1, 0)
    return fields % (1 << FEATURE_BITS), fields >> (FEATURE_BITS + 1), (fields >> FEATURE_BITS) % 2 == 1


def read_splits(request: Request, name: str, length: int, binning: Binning) -> Integers:
    """Return the split codes of a request, or raise ``ValueError``."""
    codes = read_integers(request, name, 0, MAX_SPLIT_CODE, length)
    if (decode_splits(codes)[0] >= len(binning.tables)).any():
        raise ValueError("the request splits on a predictor that the analysis does not have")
    return codes


def descend(nodes: Integers, codes: Integers, bins_FR: Bins, binning: Binning) -> Integers:
    """Move each of R records one level down. Nodes are numbered within their level, whose splits are ``codes``."""
    features, rules, is_missing_left = decode_splits(codes)
    bins = np.arange(binning.num_bins.max() + 1)
    has_bit = (rules[:, None] >> np.minimum(bins, MAX_CATEGORY_BINS)) % 2 == 1
    goes_right = np.where(binning.is_category[features, None], has_bit, bins >= rules[:, None])
    goes_right[np.arange(len(codes)), binning.num_bins[features]] = ~is_missing_left
    goes_right[codes == 0] = False
    values = bins_FR.take((features * len(nodes)).take(nodes) + np.arange(len(nodes)))
    return 2 * nodes + goes_right.take(nodes * len(bins) + values)
