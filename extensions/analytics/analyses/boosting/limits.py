"""Choose the depth and the number of bins so that every request and every sum fits in a message."""

from __future__ import annotations

from collections.abc import Sequence

from .....core.columns.dictionary import Variable
from .....protos.bounds import MAX_QUERY_BYTES
from ...shape import MAX_COUNTERS
from ..method import Context
from .binning import count_max_bins
from .ensemble import FEATURE_BITS, MAX_LEAF, MAX_SPLIT_CODE
from .quantiles import KEY_BITS, NUM_PARTS

DEFAULT_SIZES = ((6, 64), (6, 32), (5, 32), (4, 32), (4, 16), (3, 16), (3, 8))  # depth and bins, the best first
RESERVED_BYTES = 24 << 10  # for the query's other keys and analyses


def choose_size(
    variables: Sequence[Variable], context: Context, *, num_trees: int, max_depth: int | None, max_bins: int | None
) -> tuple[int, int]:
    """Return the largest depth and number of bins that fit, keeping those that are given, or raise ``ValueError``."""
    # A name is in the dictionary and among the predictors.
    dictionary = sum(
        2 * len(name.encode()) + 8 + len(one.model_dump_json().encode()) for name, one in context.variables.items()
    )
    for default_depth, default_bins in DEFAULT_SIZES:
        depth, bins = max_depth or default_depth, max_bins or default_bins
        num_counters = _count_counters(variables, depth, bins)
        num_bytes = RESERVED_BYTES + dictionary + _count_bytes(variables, num_trees, depth, bins)
        if num_counters <= MAX_COUNTERS and num_bytes <= MAX_QUERY_BYTES:
            return depth, bins
    if num_counters > MAX_COUNTERS:
        raise ValueError(
            f"the histograms need {num_counters} counters, at most {MAX_COUNTERS} are allowed: "
            "lower max_depth or max_bins, or remove predictors"
        )
    raise ValueError(
        f"the query and its trees can take {num_bytes} bytes, at most {MAX_QUERY_BYTES} are allowed: "
        "lower num_trees, max_depth or max_bins, or remove predictors"
    )


def _count_counters(variables: Sequence[Variable], depth: int, max_bins: int) -> int:
    """Return the length of the largest sum."""
    quantiles = NUM_PARTS * max_bins * sum(one.type == "number" for one in variables)
    categories = 2 * sum(len(one.categories) for one in variables)
    num_nodes = 1 << max(depth - 2, 0)  # half of the last level that is split
    return 1 + max(quantiles, categories, 3 * num_nodes * sum(count_max_bins(one, max_bins) + 1 for one in variables))


def _count_bytes(variables: Sequence[Variable], num_trees: int, depth: int, max_bins: int) -> int:
    """Return an upper bound on the JSON of a request's arrays."""
    num_bytes = len(variables) * _measure_number(1000)
    for variable in variables:
        bins = count_max_bins(variable, max_bins)
        num_bytes += len(variable.categories) * _measure_number(bins) or bins * _measure_number(1 << KEY_BITS)
    largest_code = MAX_SPLIT_CODE if any(one.categories for one in variables) else max_bins << (FEATURE_BITS + 1)
    return num_bytes + (num_trees << depth) * (_measure_number(largest_code) + _measure_number(-MAX_LEAF))


def _measure_number(number: int) -> int:
    return len(f"{number}.0,")
