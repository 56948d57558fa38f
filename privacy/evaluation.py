"""Protected evaluation: the Gaussian mechanism for per-example metrics, and their encoding for secure aggregation.

Shape suffixes: M metrics, K counters.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

from ..errors import TaskFailed
from ..metrics.layout import COUNTED_NAMES, MAX_COUNT, NOISY_STEPS, CountLayout, Counts
from ..metrics.predictions import CountedMetrics
from ..metrics.reported import warn_dropped
from ..metrics.summary import summarise
from ..plan import Evaluation, EvaluationPrivacy
from .accounting.calibration import find_noise_multiplier
from .evaluation_counts import clip_counts, compute_weights, count_scans
from .events import Gaussian
from .mechanisms import gaussian as gaussian_noise
from .secagg.crypto.prg import Ring
from .secagg.parameters.descriptor import INTEGER_SUM, Mode, Noise

Contribution = Mapping[str, float] | list[Mapping[str, float]]  # the metrics of an example, or of a person's examples

LAYOUT_DIGEST = hashlib.sha256(b"foedus/evaluation/v1").digest()  # marks a session that aggregates metrics
WITH_COUNTS = "+counts"  # follows the digest in the request of a session that also aggregates counts

# Why a private metric is omitted. The codes are sent to the server.
NOT_A_MEAN, MOSTLY_CLIPPED, MISSING, TOO_FEW = "not-a-mean", "clipped", "missing", "too-few"

_STEPS = 1 << 30  # fixed-point steps per unit of a normalised value; integer sums have no rounding error
_SIGNIFICANT = 5  # noise standard deviations above which the count of skipped examples is significant
_SIGNIFICANT_MISSING = 4  # the same for one metric; lower, because an error costs only that metric
_LIKELY_MISSING = 2.5  # the same if most examples seem to lack the metric, whose mean would be the middle of its bounds
_MAX_SKIPPED = 0.05  # share of examples; skipping often depends on the label, and then biases the metric
_SIGNIFICANT_CLIPPED = 3  # the same for the count of clipped values
_MAX_CLIPPED = 0.5  # share of examples; beyond it, the mean shows the bound rather than the metric
_CLIPPING_TOLERANCE = 0.01  # of the range; a rounding error at a bound is no clipping
# A clipped value adds these to its total and to its clipped count. Their squares sum to 1, so counting is almost free:
# restoring the total adds 2% to its noise.
_CLIPPED_TOTAL, _CLIPPED_COUNT = 12 / 13, 5 / 13
_SCALE = 1 << 40  # fixed-point steps per unit of a metric's total
_WORD = 1 << 48  # a total takes two words of this size, and 10,000 sites' words fit 64 bits
_COUNTERS_PER_METRIC = 3  # example count, and the high and low word of the total
COUNTS_SHARE = 0.75  # of the squared sensitivity; a ratio of counts is noisier than a mean
# Shares of a run's 1 / noise_multiplier² under ``evaluation.favour_last``: the first, all between, and the last.
_SHARES = (0.1, 0.1, 0.8)
_SHARES_OF_FEW = {1: (0.1, 0.1, 1.0), 2: (0.15, 0.1, 0.85)}  # by number of evaluations; an extension adds some between

OMISSION_REASONS = {
    NOT_A_MEAN: "it is not known to be a mean over examples, and the task has no counts for it",
    MOSTLY_CLIPPED: "most of its values lie outside its bounds",
    MISSING: f"over {_MAX_SKIPPED:.0%} of the examples have no value",
    TOO_FEW: "the site holds out too few examples for the noise",
}


@dataclass(frozen=True, slots=True)
class NoisyEvaluation:
    """A site's noisy number of examples, its noisy metrics, and the noisy counts behind those that are no means.

    ``omitted`` holds the metrics that would have been wrong, each with the code of its reason.
    """

    num_examples: int
    metrics: dict[str, float]
    counts: Counts | None = None
    omitted: dict[str, str] = field(default_factory=dict)


def select_layout(available: CountLayout, evaluation: Evaluation) -> CountLayout | None:
    """Return the counts that an evaluation releases. A protected one releases only what its named metrics need."""
    if not evaluation.protected:
        return None if available.noisy else available
    names = evaluation.privacy.bounds if evaluation.privacy else evaluation.pooled_metrics
    return available.restrict(names, noisy=evaluation.privacy is not None)


def count_releases(evaluation: Evaluation, rounds: int) -> int:
    """Return the number of evaluations that share a target ε. Without a schedule, any round may have one."""
    return evaluation.count(rounds) or max(1, rounds)


def calibrate(evaluation: Evaluation, rounds: int) -> Gaussian:
    """Return the privacy event of one private evaluation in a run of ``rounds`` rounds."""
    privacy = evaluation.privacy
    assert privacy is not None  # noqa: S101  (exact evaluation has nothing to calibrate)
    releases = count_releases(evaluation, rounds)
    multiplier = privacy.noise_multiplier or find_noise_multiplier(
        privacy.target_epsilon or 0.0, privacy.delta, 1.0, releases
    )
    return Gaussian(noise_multiplier=multiplier)


def compute_share(evaluation: Evaluation, round: int, rounds: int, *, is_final: bool) -> float:
    """Return an evaluation's share under ``favour_last``. The shares of a run of ``rounds`` rounds add up to 1."""
    count = count_releases(evaluation, rounds)
    first, between, last = _SHARES_OF_FEW.get(count, _SHARES)
    if is_final:
        return last
    if round < rounds and evaluation.count(round) == 1:
        return first
    return between / max(1, count - 2)


def allot_noise(evaluation: Evaluation, round: int, rounds: int, *, is_final: bool) -> Evaluation:
    """Return the settings of one round's evaluation. Under ``favour_last``, its noise replaces the run's target ε."""
    privacy = evaluation.privacy
    if privacy is None or not evaluation.favour_last:
        return evaluation
    share = compute_share(evaluation, round, rounds, is_final=is_final)
    multiplier = calibrate(evaluation, 1).noise_multiplier / math.sqrt(share)
    privacy = privacy.model_copy(update={"noise_multiplier": multiplier, "target_epsilon": None})
    return evaluation.model_copy(update={"privacy": privacy})


def list_mean_bounds(privacy: EvaluationPrivacy, layout: CountLayout | None) -> dict[str, tuple[float, float]]:
    """Return the bounds of the metrics that are released as means rather than through counts, sorted by name."""
    counted = layout.metrics if layout else ()
    return {name: bounds for name, bounds in sorted(privacy.bounds.items()) if name not in counted}


def sensitivity(privacy: EvaluationPrivacy, layout: CountLayout | None = None) -> float:
    """Return the largest L2 norm of one example's contribution to ``sum_clipped``."""
    return math.sqrt((len(list_mean_bounds(privacy, layout)) + 1) / (1 - COUNTS_SHARE if layout else 1))


def compute_count_noise(evaluation: Evaluation, rounds: int, layout: CountLayout) -> npt.NDArray[np.float64]:
    """Return the standard deviation of the noise that one site adds to each counter."""
    return calibrate(evaluation, rounds).noise_multiplier / math.sqrt(COUNTS_SHARE) / compute_weights(layout)


def compute_total_noise(privacy: EvaluationPrivacy) -> dict[str, float]:
    """Return the typical noise in each mean's total, if every counted name in the bounds is released through counts.

    The noise of the count adds to it, most for a mean near a bound. This takes the mean to be at a quarter.
    """
    bounds = {name: one for name, one in privacy.bounds.items() if name not in COUNTED_NAMES}
    share = 1.0 if len(bounds) == len(privacy.bounds) else 1 - COUNTS_SHARE
    deviation = (privacy.noise_multiplier or 0.0) * math.sqrt((len(bounds) + 1) / share) * math.hypot(1, 0.5)
    return {name: deviation * (high - low) / 2 for name, (low, high) in bounds.items()}


def sum_clipped(
    examples: Iterable[Contribution], privacy: EvaluationPrivacy, layout: CountLayout | None = None
) -> npt.NDArray[np.float64]:
    """Sum per-example metrics to (skipped, counted, *totals, *missing, *clipped, *counts), with the metrics by name.

    An example adds 1 to the count. For each metric, it adds either its value, mapped from the bounds to [-1, 1], to the
    total, or 1 to the missing count if the value is absent or NaN. A value outside the bounds divides its ±1 between
    the total and the clipped count. With a ``layout``, an example also adds its clipped counts. An example without any
    value adds ``sensitivity`` to the first coordinate instead. Raising an error would reveal the example. A person adds
    the mean of their examples' vectors, which has the same bound.
    """
    bounds, norm = list_mean_bounds(privacy, layout), sensitivity(privacy, layout)
    skipped, counted, totals_M, missing_M = 0, 0, [0] * len(bounds), [0] * len(bounds)
    clipped_M, counts_K = np.zeros(len(bounds)), np.zeros(0)
    if layout:
        counts_K = np.zeros(layout.size)
    people: Any = 0.0
    for example in examples:
        if isinstance(example, list):
            people += sum_clipped(example, privacy, layout) / max(1, len(example))
            continue
        steps_M = [_quantise(example, name, low, high) for name, (low, high) in bounds.items()]
        own_K = _count_clipped(example, layout)
        if own_K is not None:
            counts_K += own_K
        elif all(steps is None for steps in steps_M):
            skipped += 1
            continue
        counted += 1
        for index, steps in enumerate(steps_M):
            if steps is None:
                missing_M[index] += 1
            else:
                totals_M[index] += steps
        clipped_M += [_find_side(example, name, low, high) for name, (low, high) in bounds.items()]
    kept_M = np.array([total / _STEPS for total in totals_M]) - (1 - _CLIPPED_TOTAL) * clipped_M
    means = [skipped * norm, counted, *kept_M, *missing_M, *(_CLIPPED_COUNT * clipped_M)]
    return np.asarray(np.concatenate([means, counts_K * norm * math.sqrt(COUNTS_SHARE)]) + people)


def _count_clipped(example: Contribution, layout: CountLayout | None) -> npt.NDArray[np.float64] | None:
    """Return an example's clipped counts, or None if it has none for this layout."""
    if layout is None:
        return None
    if not isinstance(example, CountedMetrics):
        return None
    if not example.can_fill(layout):
        return None
    return clip_counts(example.count(layout), layout)


def sum_units(
    examples: Iterable[Contribution], privacy: EvaluationPrivacy, layout: CountLayout | None = None
) -> npt.NDArray[np.float64]:
    """Return ``sum_clipped``, with the counts of a segmentation from ``count_scans``. It has the same sensitivity."""
    if layout is None or not layout.is_segmentation:
        return sum_clipped(examples, privacy, layout)
    units = list(examples)
    sums_K = sum_clipped(units, privacy, layout)
    sums_K[-layout.size :] = count_scans(units, layout) * sensitivity(privacy, layout) * math.sqrt(COUNTS_SHARE)
    return sums_K


def _sum_with_noise(
    examples: Iterable[Contribution], privacy: EvaluationPrivacy, event: Gaussian, layout: CountLayout | None
) -> tuple[npt.NDArray[np.float64], float]:
    """Return ``sum_units`` with the noise of ``event``, and the standard deviation of that noise."""
    sums_K = sum_units(examples, privacy, layout)
    deviation = gaussian_noise.deviation(event.noise_multiplier, sensitivity(privacy, layout), len(sums_K))
    # Noise is added on a grid, because the low bits of a floating-point sum could reveal its exact value.
    gaussian_noise.to_grid(sums_K, deviation)
    gaussian_noise.add_noise(sums_K, gaussian_noise.fresh_secret(), "evaluation")
    gaussian_noise.from_grid(sums_K, deviation)
    return sums_K, deviation


def release_metrics(
    examples: Iterable[Contribution],
    privacy: EvaluationPrivacy,
    event: Gaussian,
    layout: CountLayout | None = None,
    non_means: Collection[str] = (),
    min_score: float = 0.0,
) -> NoisyEvaluation:
    """Release the metrics, and the counts of ``layout``, at the cost of ``event``.

    The means may lie outside their bounds, and the counts may be negative. Clamping them before they are pooled would
    bias the pooled value. A metric is omitted if it is in ``non_means`` and has no counts, if too many examples
    lack it, or if most of its values are clipped. Every such decision uses noisy values only, and needs at least
    ``min_score`` standard deviations of evidence.

    Raises:
        TaskFailed: the noisy counts show that too many examples lack all metrics.
    """
    bounds, norm = list_mean_bounds(privacy, layout), sensitivity(privacy, layout)
    sums_K, deviation = _sum_with_noise(examples, privacy, event, layout)
    head_2, means_3M, counts_K = np.split(sums_K, [2, 2 + 3 * len(bounds)])
    skipped, counted = head_2.tolist()
    if skipped > max(_SIGNIFICANT * deviation, _MAX_SKIPPED * (skipped + counted * norm)):
        raise TaskFailed(
            f"over {_MAX_SKIPPED:.0%} of the held-out examples have no value for any of "
            f"{', '.join(sorted(privacy.bounds))}",
            hint="the task must compute every metric in evaluation.privacy.bounds for any single example",
        )
    count, means, omitted = max(1, round(counted)), {}, {}
    has_examples = counted > _LIKELY_MISSING * deviation  # otherwise any share of the count is only noise
    rows = means_3M.reshape(3, -1).T.tolist()
    least_missing = max(_LIKELY_MISSING, min_score) * deviation
    least_clipped = max(_SIGNIFICANT_CLIPPED, min_score) * deviation / _CLIPPED_COUNT
    for (name, (low, high)), (total, missing, marks) in zip(bounds.items(), rows, strict=True):
        clipped = marks / _CLIPPED_COUNT
        is_mostly_missing = has_examples and missing > max(count / 2, least_missing)
        is_mostly_clipped = abs(clipped) > max(_MAX_CLIPPED * count, least_clipped)
        if missing <= _SIGNIFICANT_MISSING * deviation and not is_mostly_missing:
            missing = 0  # subtracting it would add noise to every complete metric
        if name in non_means:
            omitted[name] = NOT_A_MEAN
        elif missing > _MAX_SKIPPED * count:
            omitted[name] = MISSING
        elif has_examples and is_mostly_clipped:
            omitted[name] = MOSTLY_CLIPPED
        else:
            restored = total + (1 - _CLIPPED_TOTAL) * clipped
            means[name] = low + (high - low) * (1 + restored / (count - missing)) / 2
    for name, code in omitted.items():
        warn_dropped([name], OMISSION_REASONS[code])
    if layout is None:
        return NoisyEvaluation(count, means, omitted=omitted)
    scale_K = norm * math.sqrt(COUNTS_SHARE) * compute_weights(layout)
    steps_K = np.clip(np.rint(counts_K / scale_K * NOISY_STEPS), 1 - MAX_COUNT, MAX_COUNT - 1)
    counts = Counts(layout, steps_K.astype(np.int64))
    own = summarise(layout, counts.to_floats(), deviation / scale_K).metrics
    means |= {name: value for name, value in own.items() if name in privacy.bounds and math.isfinite(value)}
    return NoisyEvaluation(count, means, counts, omitted)


def clamp_metrics(metrics: Mapping[str, float], evaluation: Evaluation) -> dict[str, float]:
    """Clamp pooled noisy metrics to their bounds. Exact metrics are returned unchanged."""
    if evaluation.privacy is None:
        return dict(metrics)
    bounds = evaluation.privacy.bounds
    return {name: min(max(metrics[name], low), high) for name, (low, high) in bounds.items() if name in metrics}


def encode_metrics(
    num_examples: int, metrics: Mapping[str, float], names: Sequence[str], counts: Counts | None = None
) -> npt.NDArray[np.int64]:
    """Encode each named metric as its number of examples and its fixed-point total, followed by the ``counts``.

    A metric that is missing, or whose total is too large, gives zeros and so does not count in the pooled mean. So does
    one that follows from the counts: it may be defined at a single site, whose value the mean would reveal.

    A total takes two words, so the sum also reveals the carry between them, a number below the number of sites.
    """
    if counts is not None:
        counted = COUNTED_NAMES.intersection(counts.layout.metrics)
        means = {name: value for name, value in metrics.items() if name not in counted}
        return np.concatenate([encode_metrics(num_examples, means, names), counts.values_K])
    counters: list[int] = []
    for name in names:
        count = num_examples if name in metrics else 0
        total = count * metrics.get(name, 0.0)
        if not abs(total) < (limit := _WORD**2 / _SCALE):
            warn_dropped([name], f"the sum over the examples exceeds {limit:.0e}, the limit of secure aggregation")
            count, total = 0, 0.0
        counters += [count, *divmod(round(total * _SCALE), _WORD)]
    return np.array(counters, np.int64)


def split_sum(
    sum_K: npt.NDArray[Any], names: Sequence[str], layout: CountLayout | None
) -> tuple[npt.NDArray[Any], Counts | None]:
    """Split the sum of the sites' ``encode_metrics`` into the counters of the means and the counts."""
    means_K, counts_K = np.split(sum_K, [_COUNTERS_PER_METRIC * len(names)])
    return means_K, Counts(layout, counts_K.astype(np.int64)) if layout else None


def decode_metrics(sum_K: npt.NDArray[Any], names: Sequence[str]) -> dict[str, float]:
    """Return the pooled means from the sum of the sites' ``encode_metrics``."""
    rows = zip(names, sum_K.reshape(-1, _COUNTERS_PER_METRIC).tolist(), strict=True)
    return {name: (high * _WORD + low) / (_SCALE * count) for name, (count, high, low) in rows if count > 0}


def decode_counts(sum_K: npt.NDArray[Any], names: Sequence[str]) -> dict[str, int]:
    """Return the number of examples that each pooled mean covers."""
    return dict(zip(names, sum_K[::_COUNTERS_PER_METRIC].tolist(), strict=True))


def session_fields(names: Sequence[str], request_sha256: str, layout: CountLayout | None = None) -> dict[str, Any]:
    """Return the ``SessionDescriptor`` fields that follow from an evaluation request and its counts."""
    # The digest binds the layout, so a site never adds its counts to others of the same length.
    config = hashlib.sha256(f"{request_sha256} {layout.to_text()}".encode()).hexdigest() if layout else request_sha256
    return {
        "mode": Mode.MASKS,
        "num_coordinates": _COUNTERS_PER_METRIC * len(names) + (layout.size if layout else 0),
        "layout_digest": LAYOUT_DIGEST,
        "model_digest": bytes.fromhex(request_sha256),
        "config_digest": bytes.fromhex(config),
        "ring": Ring.W64,
        "clip_norm": float(_WORD),
        "scale": 1.0,
        "weighted": False,
        "rule": INTEGER_SUM,
        "noise": Noise.NONE,
    }


def _read_value(example: Mapping[str, float], name: str) -> float:
    try:
        return float(example[name])
    except (KeyError, TypeError, ValueError, OverflowError):
        return math.nan


def _find_side(example: Mapping[str, float], name: str, low: float, high: float) -> int:
    """Return 1 for a value above the bounds, -1 for one below them, and otherwise 0."""
    value, margin = _read_value(example, name), _CLIPPING_TOLERANCE * (high - low)
    return int(value > high + margin) - int(value < low - margin)


def _quantise(example: Mapping[str, float], name: str, low: float, high: float) -> int | None:
    value = _read_value(example, name)
    return None if math.isnan(value) else round((2 * (min(max(value, low), high) - low) / (high - low) - 1) * _STEPS)
