"""Aggregation pipeline: norm bounding, pre-aggregation and an aggregation rule.

f is the number of Byzantine updates that the rule tolerates. "Shares" are input weights that sum to 1.
Shape suffixes: N updates, D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from ..errors import ConfigError, InvalidUpdate, TooFewExamples, TooFewUpdates
from .by_groups import decide_by_groups
from .compute.engine import NotFinite, combine_into, find_non_finite_rows, squared_norms
from .compute.kernel_numpy import NumpyKernel
from .compute.rows import ArrayRows, Rows, select_rows, stack_rows
from .compute.workers import Threads
from .decision import Combination, Decision, WeightedSum
from .preaggregation import NearestNeighbourMixing
from .protocols import Rule, is_distance_rule, is_group_rule, is_sample_rule, replace_f, require_count, require_positive
from .rule_input import Mixing, RuleInput


@dataclass(frozen=True, slots=True, eq=False)
class Aggregate:
    """Result of aggregating N updates.

    Attributes:
        update_D: The aggregated update. It is float32, except that integer updates keep their dtype.
        weights_N: Weight of each update, or None for a coordinate-wise rule.
        selected: Indices of the updates that contribute, in ascending order.
        rejected: Indices of all other updates.
        scores: Score of each update (lower is more trusted), or None if the rule has no scores.
        refused: Reason, by index, for each update that was removed before the rule ran.
        cliques: Groups of identical updates. Empty unless pairwise distances were computed.
    """

    update_D: npt.NDArray[Any]
    weights_N: npt.NDArray[np.float64] | None
    selected: tuple[int, ...]
    rejected: tuple[int, ...]
    scores: npt.NDArray[np.float64] | None = None
    refused: Mapping[int, str] = field(default_factory=dict)
    cliques: tuple[tuple[int, ...], ...] = ()


NOT_FINITE = "the update has a value that is not finite"


@dataclass(frozen=True, slots=True)
class Aggregator:
    """Aggregation rule with its weighting, norm bounds and pre-aggregation. Create one with ``rule``.

    Updates pass through these steps:

    1. Updates that are non-finite or exceed ``reject_norm`` are removed, and each reduces the rule's f by one.
    2. Updates that exceed ``clip_norm`` are scaled down to it (norm bounding: Sun et al. 2019).
    3. The pre-aggregation steps mix the updates.
    4. The rule selects and combines them.

    Attributes:
        name: Name of the rule, for messages.
        rule: The aggregation rule.
        weighting: "examples" weights an update by its example count, and "uniform" weights all updates equally. An
            update trained on no examples gets weight 0 either way.
        max_examples: Cap on each example count. Counts are self-reported, so this limits the gain from a false one.
        pre: Pre-aggregation steps, in order.
        clip_norm: L2 norm to which larger updates are scaled down.
        reject_norm: L2 norm above which an update is removed. With f = 0, any number may be removed this way.

    Raises:
        ConfigError: An option is out of range or not supported by the rule.
    """

    name: str
    rule: Rule
    weighting: Literal["examples", "uniform"] = "uniform"
    max_examples: int | None = None
    pre: tuple[Mixing, ...] = ()
    clip_norm: float | None = None
    reject_norm: float | None = None

    def __post_init__(self) -> None:
        if self.weighting not in ("examples", "uniform"):
            raise ConfigError(f"weighting is {self.weighting!r}, expected 'examples' or 'uniform'")
        if self.weighting == "examples" and not self.rule.weighable:
            raise ConfigError(
                f"{self.name} cannot weight updates by examples", hint="remove weighting, or choose another rule"
            )
        if self.max_examples is not None:
            require_count("max_examples", self.max_examples, at_least=1)
        for name, bound in (("clip_norm", self.clip_norm), ("reject_norm", self.reject_norm)):
            if bound is not None:
                require_positive(name, bound)

        if is_group_rule(self.rule) and (self.pre or self.clip_norm is not None):
            raise ConfigError(f"{self.name} clips and scores each site's own update", hint="remove pre and clip_norm")
        if self.clip_norm is not None and self.rule.reference == "history":
            raise ConfigError(
                f"{self.name} does not support clip_norm, because it scores sums of unclipped updates",
                hint="use reject_norm to exclude large updates instead",
            )

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n updates are enough for the rule and each pre-aggregation step."""
        num_inputs = n
        try:
            for step in self.pre:
                step.require(num_inputs)
                num_inputs = step.num_mixed(num_inputs)
            self.rule.require(num_inputs)
        except TooFewUpdates as error:
            if num_inputs == n:
                raise
            raise TooFewUpdates(
                f"{error}: bucketing reduced {n} updates to {num_inputs} bucket{'' if num_inputs == 1 else 's'}",
                hint=error.hint,
            ) from None

    def without(self, num_refused: int, n: int, why: str = "") -> Aggregator:
        """Return this aggregator with f reduced by the number of invalid updates.

        Args:
            num_refused: Number of updates that were removed as invalid.
            n: Number of updates, including the invalid ones.
            why: Details to append to the error message.

        Raises:
            InvalidUpdate: More updates are invalid than the rule tolerates.
        """
        if not num_refused:
            return self
        tolerated = _find_max_f(self.rule, n) if self.rule.f is None else self.rule.f
        if num_refused > tolerated:
            raise InvalidUpdate(
                f"{num_refused} of {n} updates are invalid, but {self.name} tolerates {tolerated}{why}",
                hint="check the sites that sent them, or use a robust rule with a larger f",
            )
        if self.rule.f is None:
            return self
        pre = tuple(
            replace(step, f=max(0, step.f - num_refused)) if isinstance(step, NearestNeighbourMixing) else step
            for step in self.pre
        )
        return replace(self, rule=replace_f(self.rule, self.rule.f - num_refused), pre=pre)

    def shares(self, num_examples_N: npt.ArrayLike) -> npt.NDArray[np.float64]:
        """Convert the example count of each update to input weights that sum to 1.

        Raises:
            InvalidUpdate: A count is negative or not a finite number.
            TooFewExamples: No count is positive.
        """
        try:
            counts_N = np.asarray(num_examples_N, np.float64)
        except (ValueError, TypeError) as error:
            raise InvalidUpdate(f"the example counts are not numbers: {error}") from None
        if counts_N.ndim != 1:
            raise InvalidUpdate(f"the example counts have shape {counts_N.shape}, expected one per update")
        for index, count in enumerate(counts_N):
            if not 0 <= count < math.inf:
                raise InvalidUpdate(f"update {index} reports {count:g} examples, expected 0 or more")
        if self.weighting == "uniform":
            shares_N = (counts_N > 0).astype(np.float64)
        else:
            shares_N = np.minimum(counts_N, math.inf if self.max_examples is None else self.max_examples)
        total = math.fsum(shares_N)  # exact, so independent of the order of the sites
        if total == 0:
            raise TooFewExamples(
                f"the round's {counts_N.size} updates were trained on no examples",
                hint="check that the sites' data loaders find their data",
            )
        return np.asarray(shares_N / total)

    def decide(
        self,
        rows: Rows,
        num_examples_N: npt.ArrayLike,
        *,
        reference: Rows | None = None,
        refused: Mapping[int, str] = MappingProxyType({}),
        discounts_N: npt.ArrayLike = 1.0,
        seed: int = 0,
        workers: Threads | None = None,
        groups: Sequence[int] = (),
        scores_N: npt.ArrayLike = 0.0,
    ) -> Decision:
        """Decide which updates to combine and how, without computing the aggregate.

        Args:
            rows: The N updates.
            num_examples_N: Number of training examples behind each update.
            reference: Extra input of the rule: one reference update, or the N cumulative site histories.
            refused: Reason, by index, for each update already known to be invalid.
            discounts_N: Factors in [0, 1] applied after norm bounding, such as staleness discounts.
            seed: Seed for bucketing and coordinate sampling. Sites must not be able to predict it.
            workers: Pool that computes the blocks. Defaults to local threads.
            groups: For "agreement": sizes of the consecutive groups of values to clip separately. Defaults to one.
            scores_N: For "agreement": each site's score after the last round in which it took part.

        Raises:
            ConfigError: The seed is negative.
            TooFewUpdates: Too few valid updates remain for the rule.
            InvalidUpdate: The counts or the reference do not match the updates, or too many updates are invalid.
            TooFewExamples: The updates were trained on no examples.
            StoreError: A row cannot be read.
        """
        if seed < 0:
            raise ConfigError(f"the seed is {seed}, expected 0 or more")
        workers = workers or Threads()
        shares_N = self.shares(num_examples_N)
        if shares_N.shape != (rows.num_rows,):
            raise InvalidUpdate(f"got {shares_N.size} example counts for {rows.num_rows} updates")
        _require_reference(self, rows, reference)
        factors_N, violations = self._apply_norm_bounds(rows, workers)
        refused = {**violations, **refused}
        inputs = RuleInput.from_rows(
            rows,
            factors_N * np.asarray(discounts_N, np.float64),
            refused,
            reference,
            history=self.rule.reference == "history",
        )
        if is_distance_rule(self.rule) or any(step.needs_distances for step in self.pre):
            inputs = inputs.compute_geometry(workers)
        if is_sample_rule(self.rule):
            inputs = inputs.sample_geometries(self.rule, seed, workers)
        if is_group_rule(self.rule):
            bad = find_non_finite_rows(inputs.rows, workers=workers)
        else:
            bad = inputs.find_non_finite(workers)
        refused |= {inputs.indices[position]: NOT_FINITE for position in bad}
        inputs = inputs.without(bad)
        details = "".join(f"; update {index}: {reason}" for index, reason in sorted(refused.items()))
        # With f = 0, reject_norm is the only defence, so the updates that it removes do not count against f.
        too_long = {index for index, reason in violations.items() if reason != NOT_FINITE}
        adjusted = self.without(
            len(refused.keys() - too_long) if self.rule.f == 0 else len(refused), rows.num_rows, details
        )
        adjusted.require(len(inputs.indices))
        if is_group_rule(adjusted.rule):
            earlier_N = _read_scores(scores_N, rows.num_rows)
            decision = decide_by_groups(adjusted.rule, rows, inputs, groups or [rows.num_columns], earlier_N, workers)
        else:
            decision = inputs.decide(adjusted.rule, adjusted.pre, shares_N, seed)
        return replace(decision, refused=refused)

    def __call__(
        self,
        updates: Rows | npt.ArrayLike,
        num_examples_N: npt.ArrayLike | None = None,
        reference: Rows | npt.ArrayLike | None = None,
        *,
        seed: int = 0,
        groups: Sequence[int] = (),
        scores_N: npt.ArrayLike = 0.0,
    ) -> Aggregate:
        """Aggregate updates and return the result in memory.

        Args:
            updates: An N x D array of real numbers, or a row store. Integer input gives the same dtype, rounded half to
                even. Other input gives float32.
            num_examples_N: Number of training examples behind each update. Defaults to 1 each.
            reference: Extra input of the rule: a 1 x D reference update, or the N x D cumulative site histories.
            seed: Seed for bucketing and coordinate sampling.
            groups: See ``decide``.
            scores_N: For "agreement": the previous round's ``Aggregate.scores``.

        Raises:
            InvalidUpdate, TooFewUpdates, TooFewExamples: See ``decide``.
        """
        rows = as_rows(updates)
        counts_N = np.ones(rows.num_rows) if num_examples_N is None else num_examples_N
        reference_rows = None if reference is None else as_rows(reference)
        decision = self.decide(rows, counts_N, reference=reference_rows, seed=seed, groups=groups, scores_N=scores_N)
        try:
            update_D = _combine(rows, reference_rows, decision.combination)
        except NotFinite:
            # Scan for non-finite updates only after a failure, which saves a pass in normal rounds.
            refused = dict.fromkeys(set(find_non_finite_rows(rows)) & set(decision.selected), NOT_FINITE)
            if not refused:
                raise InvalidUpdate("the updates are finite, but their aggregate overflows") from None
            decision = self.decide(
                rows, counts_N, reference=reference_rows, refused=refused, seed=seed, groups=groups, scores_N=scores_N
            )
            update_D = _combine(rows, reference_rows, decision.combination)
        weights_N = decision.weights_N
        return Aggregate(
            update_D=update_D,
            weights_N=None if weights_N is None else weights_N[: rows.num_rows],
            selected=decision.selected,
            rejected=tuple(sorted(set(range(rows.num_rows)) - set(decision.selected))),
            scores=decision.scores_N,
            refused=decision.refused,
            cliques=decision.cliques,
        )

    def _apply_norm_bounds(self, rows: Rows, workers: Threads) -> tuple[npt.NDArray[np.float64], dict[int, str]]:
        """Return each update's clipping factor, and the reasons for removing non-finite or oversized updates."""
        factors_N = np.ones(rows.num_rows)
        if self.clip_norm is None and self.reject_norm is None:
            return factors_N, {}
        norms_N = np.sqrt(squared_norms(rows, workers=workers))
        suspects = np.flatnonzero(~np.isfinite(norms_N)).tolist()
        bad = (
            {suspects[k] for k in find_non_finite_rows(select_rows(rows, suspects), workers=workers)}
            if suspects
            else set()
        )
        limit = math.inf if self.reject_norm is None else self.reject_norm
        refused = _find_over_norm(norms_N, limit) | dict.fromkeys(bad, NOT_FINITE)
        if self.clip_norm is not None:
            kept = [index for index in range(rows.num_rows) if index not in refused]
            factors_N[kept] = self.clip_norm / np.maximum(norms_N[kept], self.clip_norm)
        return factors_N, refused


def _read_scores(scores_N: npt.ArrayLike, n: int) -> npt.NDArray[np.float64]:
    values = np.asarray(scores_N, np.float64)
    if values.shape not in ((), (n,)) or not np.isfinite(values).all():
        raise InvalidUpdate(f"{n} updates need as many finite scores, got shape {values.shape}")
    return np.full(n, values)


def _find_max_f(rule: Rule, n: int) -> int:
    """Return the largest f that the rule tolerates among n updates."""
    for f in range(n - 1, 0, -1):
        with suppress(TooFewUpdates):
            replace_f(rule, f).require(n)
            return f
    return 0


def _find_over_norm(norms_N: npt.NDArray[np.float64], limit: float) -> dict[int, str]:
    """Return a rejection reason, by index, for each update whose norm exceeds the limit."""
    return {
        index: f"its norm is {norms_N[index]:.3g}, above reject_norm {limit:g}"
        for index in np.flatnonzero(norms_N > limit).tolist()
    }


def as_rows(updates: Rows | npt.ArrayLike) -> Rows:
    """Wrap an N x D array of real numbers in a row store, or raise ``InvalidUpdate``."""
    if isinstance(updates, Rows):
        return updates
    try:
        return ArrayRows(np.asarray(updates))
    except ValueError as error:  # rows of different lengths
        raise InvalidUpdate(f"the updates differ in shape: {error}") from None
    except (TypeError, RuntimeError) as error:  # tensors that numpy cannot read
        hint = "pass numpy arrays; convert a tensor with tensor.detach().float().cpu().numpy()"
        raise InvalidUpdate(f"the updates cannot be read as arrays: {error}", hint=hint) from None


def _combine(rows: Rows, reference: Rows | None, combination: Combination) -> npt.NDArray[Any]:
    if isinstance(combination, WeightedSum) and combination.weights_N.size > rows.num_rows and reference is not None:
        rows = stack_rows(rows, reference)
    if isinstance(rows, ArrayRows) and np.issubdtype(rows.updates_ND.dtype, np.integer):
        exact_D = np.empty(rows.num_columns, np.float64)
        combine_into(exact_D, ArrayRows(rows.updates_ND, np.float64), combination, kernel=NumpyKernel())
        return _round_to_integers(exact_D, rows.updates_ND.dtype)
    update_D = np.empty(rows.num_columns, np.float32)
    if not combine_into(update_D, rows, combination):
        raise NotFinite("the aggregate is not finite")
    return update_D


def _round_to_integers(exact_D: npt.NDArray[np.float64], dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    """Round half to even and saturate at the limits of an integer dtype."""
    info = np.iinfo(dtype)
    with np.errstate(invalid="ignore"):
        rounded_D = np.rint(exact_D).astype(dtype)
    # The largest 64-bit integer rounds up in float64, so clipping before the cast would overflow.
    rounded_D[exact_D >= float(info.max)] = info.max
    rounded_D[exact_D <= float(info.min)] = info.min
    return rounded_D


def _require_reference(aggregator: Aggregator, rows: Rows, reference: Rows | None) -> None:
    allowed = {"none": (0,), "optional": (0, 1), "required": (1,), "history": (0, rows.num_rows)}
    num_rows = 0 if reference is None else reference.num_rows
    if num_rows not in allowed[aggregator.rule.reference]:
        raise InvalidUpdate(
            f"{aggregator.name} got {num_rows} reference updates, expected "
            + " or ".join(map(str, allowed[aggregator.rule.reference]))
        )
    if reference is not None and reference.num_columns != rows.num_columns:
        raise InvalidUpdate(
            f"the reference update has {reference.num_columns} values, the updates have {rows.num_columns}"
        )
