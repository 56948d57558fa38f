"""Map the values of predictors to bins."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from .....columns.dictionary import Variable
from ...answer import Integers
from ..method import Floats, Request
from .inputs import read_integers
from .quantiles import KEY_BITS, choose_cuts, to_keys

Bins = npt.NDArray[np.uint16]
MAX_CATEGORY_BINS = 32  # a split names its categories' bins by one bit each
NUM_OWN_BINS = 21  # with more categories than bins, this many keep a bin of their own
BOOLEAN_EDGES = to_keys(np.array([0.5]))


def count_max_bins(variable: Variable, max_bins: int) -> int:
    """Return the most bins that a predictor can have, without the one for missing values."""
    return {"number": max_bins, "boolean": 2, "category": min(len(variable.categories), MAX_CATEGORY_BINS)}[
        variable.type
    ]


def group_categories(counts: Integers, residuals: Floats, variance: float, min_records: int) -> Integers:
    """Return each category's bin, from its number of records, the sum of their residuals and a residual's variance.

    The most frequent categories have a bin each. The others share bins by their mean outcome, but only if that is more
    signal than noise: the trees would take a grouping by chance differences for a real effect. The rest share bin 0.
    """
    bins = np.zeros(len(counts), np.int64)
    frequent, others = np.split(np.argsort(-counts, kind="stable"), [NUM_OWN_BINS])
    bins[frequent] = 1 + np.arange(NUM_OWN_BINS)
    # The variance of the categories' true means, by the method of moments.
    between = np.sum((residuals**2 / np.maximum(counts, 1) - variance)[counts > 0]) / max(counts.sum(), 1)
    others = others[(counts[others] * between > variance) & (counts[others] >= min_records)]
    others = others[np.argsort(residuals[others] / (counts[others] * between + variance), kind="stable")]
    cuts = choose_cuts(counts[others], MAX_CATEGORY_BINS - NUM_OWN_BINS - 1)
    bins[others] = 1 + NUM_OWN_BINS + np.searchsorted(cuts, np.arange(len(others)), side="right")
    return bins


@dataclass(frozen=True, slots=True, eq=False)
class Binning:
    """The bins of all predictors. Each has one further bin, its last, for missing values.

    Attributes:
        tables: For a number or boolean, the keys of its bin edges. For a category, the bin of each value.
        is_category: Whether each predictor is a category.
        num_bins: The number of bins of each predictor, and so the index of its bin for missing values.
    """

    tables: tuple[Integers, ...]
    is_category: npt.NDArray[np.bool_]
    num_bins: Integers

    @classmethod
    def build(cls, tables: Sequence[Integers], variables: Sequence[Variable]) -> Binning:
        """Return the binning with these tables."""
        is_category = np.array([variable.type == "category" for variable in variables])
        sizes = [table.max() if flag else len(table) for table, flag in zip(tables, is_category, strict=True)]
        return cls(tuple(tables), is_category, np.array(sizes, np.int64) + 1)

    @classmethod
    def read(cls, request: Request, variables: Sequence[Variable], max_bins: int) -> Binning:
        """Return a request's binning, or raise ``ValueError``."""
        sizes = read_integers(request, "sizes", 0, 1 << 16, len(variables))
        values = read_integers(request, "tables", 0, (1 << KEY_BITS) - 1, int(sizes.sum()))
        tables = np.split(values, np.cumsum(sizes)[:-1])
        for table, variable in zip(tables, variables, strict=True):
            limit = count_max_bins(variable, max_bins)
            if variable.type == "category":
                is_valid = len(table) == len(variable.categories) and table.max() < limit
            else:
                is_valid = len(table) < limit and (table[1:] > table[:-1]).all()
            if not is_valid:
                raise ValueError("the request's bins are unordered, too many, or do not match the categories")
        return cls.build(tables, variables)

    def to_inputs(self) -> dict[str, list[int]]:
        """Return the inputs of a request that ``read`` accepts."""
        return {"sizes": [len(table) for table in self.tables], "tables": np.concatenate(self.tables).tolist()}

    def assign(self, index: int, values: Floats) -> Bins:
        """Return the bin of each value of one predictor."""
        is_missing, table = np.isnan(values), self.tables[index]
        known = np.where(is_missing, 0.0, values)
        if self.is_category[index]:
            bins = table[known.astype(np.intp)]
        else:
            bins = np.searchsorted(table, to_keys(known), side="right")
        return np.where(is_missing, self.num_bins[index], bins).astype(np.uint16)
