"""Gradient-boosted trees from summed histograms.

The stages are "outcome", then "quantiles" and "categories" to choose the bins, "histograms" for each level of each
tree, and "evaluation".

The depth and the number of bins are chosen so that every request and every sum fits in a message.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Literal

import numpy as np
from pydantic import Field

from .....columns.dictionary import Column, Variable
from .....errors import AnalysisFailed
from .....protos.bounds import MAX_QUERY_BYTES
from ...answer import Integers
from ...shape import MAX_COUNTERS
from ..boosting import quantiles
from ..boosting.binning import BOOLEAN_EDGES, MAX_CATEGORY_BINS, Binning, count_max_bins, group_categories
from ..boosting.ensemble import FEATURE_BITS, GRADIENT_SCALE, MAX_LEAF, MAX_SPLIT_CODE, Ensemble, Objective, sum_squares
from ..boosting.export import export_model
from ..boosting.growing import Growth, Tree, grow_tree
from ..boosting.histograms import BinnedRecords, read_level
from ..boosting.outcome import (
    OUTCOME_VALUES,
    Performance,
    Rows,
    Sample,
    count_error_values,
    evaluate_errors,
    name_records,
    request_sample,
    split_rows,
    sum_errors,
    sum_outcomes,
)
from ..boosting.quantiles import KEY_BITS, NUM_PARTS
from ..boosting.tables import list_warnings, tabulate_importance, tabulate_statistics
from ..method import Context, Exposure, Fit, Mask, OutcomeMethod, Records, Request, Sums
from ..results import Cell, Result

MAX_PREDICTORS = 500
MIN_DEFAULT_DEPTH = 3
DEEPER_FROM = (400, 2000, 10_000)  # the effective sample sizes at which the default depth grows by one
DEFAULT_SIZES = ((6, 64), (6, 32), (5, 32), (4, 32), (4, 16), (3, 16), (3, 8))  # depth and bins, the best first
RESERVED_BYTES = 24 << 10  # for the query's other keys and analyses


class BoostedTrees(OutcomeMethod):
    """Gradient-boosted trees for a binary or numeric outcome, exported as an XGBoost model.

    Attributes:
        method: Selects this method.
        outcome: A number, a boolean, or a category with two levels. A number whose
            values are all 0 or 1 is binary. Records without an outcome are excluded.
        predictors: The columns to predict from. They may have missing values.
        test_share: The share of each site's records that is held out to measure the performance.
        num_trees: The number of trees.
        max_depth: The levels of splits per tree, each of which takes one masked sum. By default 3 to 6, growing with
            the number of training records, or of those in the rarer class.
        learning_rate: The factor on each tree. By default 0.05 to 0.4, growing with the same number.
        reg_lambda: The L2 penalty on the leaves' values, as in XGBoost.
        min_child_weight: The smallest sum of Hessians in a leaf, as in XGBoost. A leaf also needs ``withhold_below``
            records.
        max_bins: The most bins of a numeric predictor. By default 64, or fewer if the predictors are many.
    """

    method: Literal["boosted-trees"] = "boosted-trees"
    outcome: Column
    predictors: tuple[Column, ...] = Field(min_length=1, max_length=MAX_PREDICTORS)
    test_share: float = Field(default=0.2, ge=0, le=0.9)
    num_trees: int = Field(default=80, ge=1, le=1000)
    max_depth: int | None = Field(default=None, ge=1, le=8)
    learning_rate: float | None = Field(default=None, ge=0.001, le=1)
    reg_lambda: float = Field(default=5.0, ge=0, le=1e6)
    min_child_weight: float = Field(default=1.0, ge=0, le=1e6)
    max_bins: int | None = Field(default=None, ge=2, le=256)

    def list_columns(self) -> tuple[str, ...]:
        return (self.outcome, *self.predictors)

    def find_used(self, records: Records, context: Context) -> Mask:  # noqa: ARG002
        return np.asarray(np.isfinite(records.columns[self.outcome]))

    def check(self, context: Context) -> None:
        if self.outcome in self.predictors:
            raise ValueError(f"{self.outcome!r} is the outcome: remove it from the predictors")
        if len(set(self.predictors)) < len(self.predictors):
            twice = next(name for name in self.predictors if self.predictors.count(name) > 1)
            raise ValueError(f"the predictor {twice!r} is named twice: remove one")
        if len(context.variables[self.outcome].categories) not in (0, 2):
            raise ValueError(
                f"the outcome {self.outcome!r} must be a number, a boolean or a category with two levels: "
                "merge its categories in the dictionary"
            )
        self._choose_size(context)

    def describe(self) -> str:
        return f"boosted-trees model of {self.outcome} on {', '.join(self.predictors)}"

    def describe_disclosure(self, context: Context) -> str:
        return (
            f"The server learns, summed over the sites, up to {self.count_steps(context)} sets of histograms of the "
            "predictors, with the records' counts and prediction errors, in subgroups of its choice; a bin can hold a "
            "single record, so the server can learn a record's values and outcome."
        )

    def count_steps(self, context: Context) -> int:
        # Besides these, there are two sums of the outcome, one of the categories and one to evaluate.
        return self.num_trees * self._choose_size(context)[0] + quantiles.MAX_SEARCH_STEPS + 4

    def count_values(self, request: Request, context: Context) -> tuple[int, int]:
        if request.stage == "quantiles":
            return quantiles.NUM_PARTS * sum(map(len, self._read_intervals(request, context)[1])), 0
        objective = Objective.read(request)
        if request.stage == "outcome":
            return OUTCOME_VALUES
        if request.stage == "categories" and (sizes := self._find_large_categories(context)):
            return 2 * sum(sizes.values()) + 1, 0
        if request.stage not in ("histograms", "evaluation"):
            raise ValueError("the request is not a stage of boosted trees")
        ensemble = self._read_ensemble(request, context)
        if request.stage == "evaluation":
            return count_error_values(objective)
        _, nodes = read_level(request, ensemble)
        return objective.num_channels * len(nodes) * int((ensemble.binning.num_bins + 1).sum()) + 1, 0

    def compute_sums(self, request: Request, records: Records, context: Context) -> Sums:
        records = Records({**records.columns, self.outcome: self._read_outcome(records, context)}, records.cache)
        outcomes, (train, test) = records.columns[self.outcome], self._split_rows(records)
        # Gradients are clipped, and the encoding reports other values that overflow.
        with np.errstate(all="ignore"):
            if request.stage == "outcome":
                return sum_outcomes(outcomes, train, test, Objective.read(request).centre)
            if request.stage == "quantiles":
                return self._sum_quantiles(request, records, context)
            if request.stage == "categories":
                return self._sum_categories(Objective.read(request), records, context)
            ensemble = self._read_ensemble(request, context)
            binned = self._bin(records, ensemble.binning, request.stage)
            if request.stage == "histograms":
                return Sums(counts=binned.sum_histograms(ensemble, *read_level(request, ensemble)))
            return sum_errors(ensemble.objective.predict(binned.apply(ensemble)), binned.outcomes, ensemble.objective)

    def measure_exposure(self, request: Request, records: Records, context: Context) -> Exposure:
        train, test = self._split_rows(records)
        depth = self.max_depth or MIN_DEFAULT_DEPTH
        if request.stage in ("histograms", "evaluation"):
            depth = self._read_ensemble(request, context).depth
        # The server chooses the bins and can subtract histograms, so it can make any record a cell of its own.
        cells = np.ones(len(train), np.int64)
        # The leaves of all planned trees count, so that a site refuses early.
        return Exposure(num_records=len(train) + len(test), num_parameters=self.num_trees << depth, cells=cells)

    def fit(self, context: Context) -> Fit:
        min_records = max(context.withhold_below, 1)
        sample = yield from request_sample(self._name_outcome(context), min_records)
        binning = yield from self._request_binning(sample, context)
        depth = self.max_depth or MIN_DEFAULT_DEPTH + sum(sample.effective_size >= size for size in DEEPER_FROM)
        ensemble = Ensemble.start(sample.objective, binning, min(depth, self._choose_size(context)[0]))
        growth = Growth(
            learning_rate=self.learning_rate or round(min(max(0.03 * sample.effective_size**0.25, 0.05), 0.4), 2),
            reg_lambda=self.reg_lambda,
            min_child_weight=self.min_child_weight,
            min_leaf_records=min_records,
        )
        trees: list[Tree] = []
        while len(trees) < self.num_trees:
            tree = yield from grow_tree(ensemble, growth, sample.num_train)
            if not tree.splits.any():
                break
            trees.append(tree)
            ensemble = ensemble.add_tree(tree.splits, tree.leaves)
        if not trees:
            raise AnalysisFailed(
                "no predictor splits the training records into two large enough groups with different outcomes",
                hint="check that the predictors have values, lower min_child_weight, or add sites",
            )
        sums = yield ensemble.to_request("evaluation")
        performance = evaluate_errors(sums, sample.objective, context.withhold_below, is_held_out=self.test_share > 0)
        return self._make_result(sample, ensemble, trees, growth, performance, context)

    def _list_variables(self, context: Context) -> list[Variable]:
        return [context.variables[name] for name in self.predictors]

    def _find_large_categories(self, context: Context) -> dict[int, int]:
        """Return the number of categories of each predictor that has more categories than bins."""
        sizes = (len(one.categories) for one in self._list_variables(context))
        return {index: size for index, size in enumerate(sizes) if size > MAX_CATEGORY_BINS}

    def _choose_size(self, context: Context) -> tuple[int, int]:
        variables = self._list_variables(context)
        return choose_size(
            variables, context, num_trees=self.num_trees, max_depth=self.max_depth, max_bins=self.max_bins
        )

    def _read_intervals(self, request: Request, context: Context) -> tuple[int, list[Integers]]:
        _, max_bins = self._choose_size(context)
        limits = [max_bins * (one.type == "number") for one in self._list_variables(context)]
        return quantiles.read_intervals(request, limits)

    def _read_ensemble(self, request: Request, context: Context) -> Ensemble:
        depth, bins = self._choose_size(context)
        variables = self._list_variables(context)
        return Ensemble.read(request, variables, max_trees=self.num_trees, max_depth=depth, max_bins=bins)

    def _split_rows(self, records: Records) -> tuple[Rows, Rows]:
        """Return the training and the test rows, and empty a cache that another analysis has filled."""
        if records.cache.get("method") != self:
            records.cache.clear()
            records.cache.update(method=self, rows=split_rows(records.columns[self.outcome], self.test_share))
        train, test = records.cache["rows"]
        return train, test

    def _bin(self, records: Records, binning: Binning, stage: str) -> BinnedRecords:
        train, test = self._split_rows(records)
        binned: BinnedRecords | None = records.cache.get(stage)
        if binned is None or not binned.has_binning(binning):
            columns = [records.columns[name] for name in self.predictors]
            rows = test if stage == "evaluation" and self.test_share else train
            binned = records.cache[stage] = BinnedRecords(binning, columns, records.columns[self.outcome], rows)
        return binned

    def _sum_quantiles(self, request: Request, records: Records, context: Context) -> Sums:
        (bits, intervals), (train, _) = self._read_intervals(request, context), self._split_rows(records)
        counts = [
            quantiles.count_parts(records.columns[name].take(train), starts, bits)
            for name, starts in zip(self.predictors, intervals, strict=True)
            if len(starts)
        ]
        return Sums(counts=np.concatenate(counts))

    def _sum_categories(self, objective: Objective, records: Records, context: Context) -> Sums:
        train, _ = self._split_rows(records)
        gradients = objective.differentiate(np.zeros(len(train), np.int64), records.columns[self.outcome][train])[0]
        parts = []
        for index, size in self._find_large_categories(context).items():
            codes = np.nan_to_num(records.columns[self.predictors[index]][train], nan=size).astype(np.intp)
            parts.append([np.bincount(codes, weights, size)[:size] for weights in (None, gradients)])
        return Sums(counts=np.append(np.concatenate(parts, axis=1).astype(np.int64), sum_squares(gradients)))

    def _request_binning(self, sample: Sample, context: Context) -> Generator[Request, Sums, Binning]:
        variables, (_, max_bins) = self._list_variables(context), self._choose_size(context)
        numbers = {index: max_bins for index, one in enumerate(variables) if one.type == "number"}
        edges = yield from quantiles.search_edges(numbers, len(variables), context.withhold_below)
        tables = [np.arange(len(one.categories)) if one.categories else BOOLEAN_EDGES for one in variables]
        tables = [edges.get(index, table) for index, table in enumerate(tables)]
        if sizes := self._find_large_categories(context):
            sums = yield sample.objective.to_request("categories")
            variance = sums.counts[-1] / GRADIENT_SCALE / sample.num_train
            parts = np.split(sums.counts[:-1].reshape(2, -1), np.cumsum(list(sizes.values()))[:-1], axis=1)
            for index, (counts, gradients) in zip(sizes, parts, strict=True):
                tables[index] = group_categories(counts, gradients / GRADIENT_SCALE, variance, context.withhold_below)
        return Binning.build(tables, variables)

    def _make_result(
        self,
        sample: Sample,
        ensemble: Ensemble,
        trees: Sequence[Tree],
        growth: Growth,
        performance: Performance | None,
        context: Context,
    ) -> Result:
        sizes = {
            "Training records": sample.num_train,
            "Test records": sample.num_test,
            "Records without an outcome": sample.num_excluded,
        }
        statistics: dict[str, Cell] = dict(performance.statistics) if performance else {}
        statistics |= {name: None if 0 < size < context.withhold_below else size for name, size in sizes.items()}
        subject, (_, max_bins) = name_records(is_held_out=self.test_share > 0), self._choose_size(context)
        description = (
            f"Gradient-boosted trees were fitted to predict {self._name_outcome(context)} from "
            f"{', '.join(self.predictors)}, with the {'logistic' if sample.objective.is_binary else 'squared-error'} "
            f"loss: {len(trees)} trees of depth up to {ensemble.depth}, a learning rate of {growth.learning_rate:g}, "
            f"an L2 penalty of {self.reg_lambda:g} and up to {max_bins} bins per number. Missing "
            f"values follow a direction learned at each split. Performance was measured on {subject}."
        )
        if self.test_share:
            description += f" These were {100 * self.test_share:g}% of each site's records, and had no part in fitting."
        constants = [name for name, size in zip(self.predictors, ensemble.binning.num_bins, strict=True) if size == 1]
        variables = dict(zip(self.predictors, self._list_variables(context), strict=True))
        return Result(
            method=self.method,
            title=self.title or f"Boosted trees for {self._name_outcome(context)}",
            description=description,
            # The total would give away a test set that is too small to show.
            num_records=sample.num_train + sample.num_test if statistics["Test records"] is not None else None,
            tables=(
                tabulate_statistics("performance", f"Performance on {subject}", statistics),
                tabulate_importance(trees, self.predictors),
                *(performance.tables if performance else ()),
            ),
            figures=performance.figures if performance else (),
            warnings=list_warnings(sample, performance, constants, is_held_out=self.test_share > 0),
            model_json=export_model(ensemble, trees, variables, growth, max_bins),
        )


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
