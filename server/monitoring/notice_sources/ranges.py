"""Notices about a committee round's quantisation ranges, result and missing updates."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from ....aggregators.decision import Closest, Combination, Coordinatewise
from ....models.layout import Layout, Role
from ....plan import Plan
from ....privacy.committee.limits import DISTANCE_RULES, is_weighted
from ....privacy.committee.protocol.output import CommitteeAggregate
from ...storage.records import Notice

MAX_NAMED = 3  # tensors named in one notice


def check_ranges(plan: Plan, layout: Layout, saturated: Sequence[int], coarse: Sequence[int]) -> Iterator[Notice]:
    """Report the tensors, by index, in which some update exceeds the range, and those that lose precision."""
    rule = plan.aggregator.name
    if saturated:
        cause = (
            f"Some site's values were much larger than the others' in {_name_tensors(layout, saturated)}, "
            "and were clipped to the quantisation range."
        )
        if rule in DISTANCE_RULES and min(saturated) < len(layout.of(Role.TRAINABLE)):  # the others get a median
            choice = "weight the updates otherwise" if is_weighted(plan.aggregator) else "select other updates"
            effect = (
                f"The distances were measured after clipping, so {rule} may {choice} than it would in a "
                "plain run. The cause is a Byzantine site, or a site whose data or number of steps differs widely."
            )
            yield Notice("committee_saturated", f"{cause} {effect}")
        else:
            yield Notice("committee_saturated", f"{cause} This cannot change the result of {rule}.", "info")
    if coarse:
        text = (
            f"The updates of {_name_tensors(layout, coarse)} are much smaller than those of other tensors, and were "
            f"quantised with fewer than 8 bits so that {rule} can compare whole updates. A coordinate-wise rule such "
            "as trimmed-mean keeps the full precision."
        )
        yield Notice("committee_coarse_range", text, "info")


def check_result(plan: Plan, layout: Layout, result: CommitteeAggregate) -> Iterator[Notice]:
    """Report a result that differs from the plain rule's because of rounding or a site's limits, or that is zero."""
    rule = plan.aggregator.name
    if result.is_capped:
        total = 0.0 if result.decision.weights_N is None else result.decision.weights_N.sum()
        text = (
            f"{rule} gave most of the weight to so few updates that the result would have exposed a site that requires "
            f"secure aggregation. The members lowered the weights of such sites, which left a total of {total:.2g}. "
            'Use aggregator.name = "robust" or more sites, or have those sites set committee.allow_exposure.'
        )
        yield Notice("committee_weights_capped", text)
    if _breaks_ties(result.decision.combination):
        text = (
            f"{rule} averages the values closest to the median, and quantisation changes that choice where two are "
            "almost equally close. The result can be about 1% from that of a plain run, even on ordinary updates."
        )
        yield Notice("committee_rounding_ties", text, "info")
    if result.zeroed and result.norm == 0:
        text = (
            f"The result of {rule} was zero in every trainable value, although some updates were not. Most updates "
            "are zero or share no non-zero values, or their weights or values were rounded to zero. Check the sites' "
            "training and the other notices."
        )
        yield Notice("committee_zero_result", text)
    elif result.zeroed:
        text = (
            f"The result of {rule} was zero in {_name_tensors(layout, result.zeroed)}, although some updates were not. "
            "Either the rule discarded those updates, or a few very large values set the range and the rest were "
            "rounded to zero."
        )
        yield Notice("committee_zero_tensors", text, "info")
    if errors := result.rounding:
        is_minor = errors[0].is_minor
        tensors = _name_tensors(layout, [error.tensor for error in errors if error.is_minor == is_minor])
        text = (
            f"Quantisation changed the result of {rule} in {tensors} by an estimated {errors[0].relative:.1%} of a "
            "tensor's norm, at worst. "
        )
        if is_minor:
            text += "These updates are over a thousand times smaller than the rest of the result."
            yield Notice("committee_rounding_minor", text, "info")
        else:
            text += (
                "Most of these values are far below the largest, which set the range. Clip the gradients by value at "
                "the sites, or check them for divergence."
            )
            yield Notice("committee_rounding", text)


def check_ranged(contributors: Collection[str], ranged: Collection[str]) -> Iterator[Notice]:
    """Report the contributors whose updates had no part in choosing the ranges, because they joined in a retry."""
    if joined := sorted({*contributors} - {*ranged}):
        text = (
            f"{', '.join(joined)} joined a round after its quantisation ranges were chosen. Values outside these "
            "ranges were clipped; the site's log says how many."
        )
        yield Notice("committee_joined_late", text, "info")


def check_missing(plan: Plan, contributors: Collection[str], num_missing: int) -> Iterator[Notice]:
    """Warn if public defaults completed a round's quorum."""
    if num_missing > 0:
        rule = plan.aggregator.name
        default = "an outlier" if rule in DISTANCE_RULES else "zero, which shrinks the result"
        text = (
            f"Only {', '.join(contributors)} contributed to a round, and {rule} needs {num_missing} more. Each missing "
            f"site counted as one of the Byzantine sites that the rule tolerates, and its contribution as {default}. "
            "To wait for the sites instead, set cohort.quorum."
        )
        yield Notice("committee_missing_updates", text)


def _breaks_ties(combination: Combination) -> bool:
    """Return whether the result jumps when a value moves slightly. Sums, trimmed means and medians do not."""
    if not isinstance(combination, Coordinatewise) or not isinstance(combination.statistic, Closest):
        return False
    return 1 < combination.statistic.count < len(combination.taken)


def _name_tensors(layout: Layout, indices: Sequence[int]) -> str:
    tensors = (*layout.of(Role.TRAINABLE), *layout.of(Role.BUFFER))
    names = ", ".join(repr(tensors[index].name) for index in indices[:MAX_NAMED])
    return f"{names} and {len(indices) - MAX_NAMED} more tensors" if len(indices) > MAX_NAMED else names
