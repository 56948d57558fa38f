"""Warnings for the operator when clipping, rounding or capped weights make an aggregate differ from plain FedAvg.

They use only what the server learns anyway: the plan, the secure aggregation parameters and the unmasked sums.
Under central DP they do not depend on the sum, which has no noise yet.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import numpy as np

from ....aggregators.registry import aggregator_for
from ....plan import Plan
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.parameters.fixed_point import SMALLEST_NORM, Limit
from ....privacy.secagg.parameters.narrow_words import EXACT_BITS, MIN_EXPONENT, NarrowWords
from ....privacy.secagg.planning.session import is_example_weighted
from ....privacy.secagg.server.unmasking import UnmaskedSum
from ...storage.records import Notice, Participation

TOLERANCE = 0.01  # rounding error, relative to the aggregate's norm, above which the operator is warned
COMPRESSED_TOLERANCE = 0.7  # the same with 8- or 16-bit words, at which half of the aggregate's energy is error

STALENESS_CAPPED = Notice(
    "secagg_staleness_capped",
    "the newest updates were given less weight than buffer.staleness specifies, so that none dominates the "
    "securely aggregated sum; "
    "a larger buffer.size makes this rarer",
    "info",
)
COUNTERS_KEPT = Notice(
    "secagg_counters_kept",
    "integer buffers, such as num_batches_tracked, keep their initial values under secure aggregation",
    "info",
)
WORDS_NOT_COMPRESSED = Notice(
    "secagg_uncompressed",
    "a round's masked uploads were not compressed. Compression needs every site's vote on the ranges, which a site "
    "withholds if it drops out or sets secure.share_ranges = false. It also needs at most "
    "256 sites, and tensors of more than about 60 values on average",
)


def check_plain_weights(plan: Plan, parts: Iterable[Participation]) -> Iterator[Notice]:
    """Report that ``aggregator.max_examples`` capped a weight in an unprotected round."""
    capped = any(part.num_examples > plan.aggregator.max_examples for part in parts)
    if capped and aggregator_for(plan.aggregator).weighting == "examples":
        yield _report_max_examples(plan)


def check_sum(plan: Plan, session: SessionDescriptor, total: UnmaskedSum, mean_norm: float) -> Iterator[Notice]:
    """Report the limits that sites hit in one sum, and rounding error above ``TOLERANCE`` of its mean's norm."""
    if total.trailer is not None:  # values summed along with the updates: weights, buffers and limit flags
        fell_back = session.max_weight == 1 < plan.aggregator.max_examples  # to equal weights, with its own notice
        limits = total.trailer.limits - ({Limit.WEIGHT} if fell_back else set())
        yield from (_report_limit(plan, limit) for limit in Limit if limit in limits)
    if session.narrow is not None and total.ranges:
        yield from _check_narrow_words(plan, session, session.narrow, total)
        return
    if plan.compressed_word_bits is not None or (session.narrow is not None and session.narrow.bits < EXACT_BITS):
        yield WORDS_NOT_COMPRESSED
    reference, name = mean_norm or SMALLEST_NORM, f"the aggregate's norm ({mean_norm:.2g})"
    if plan.site_privacy is not None:
        reference, name = session.clip_norm, "the clip norm"
    error = _bound_rounding_error(session, total) / reference
    if error > TOLERANCE:
        size = f"up to {error:.1%} of" if error < 1 else "as large as"
        yield Notice(
            "secagg_rounding", f"secure aggregation's rounding error may be {size} {name}; {_suggest_precision(plan)}"
        )


def _check_narrow_words(
    plan: Plan, session: SessionDescriptor, narrow: NarrowWords, total: UnmaskedSum
) -> Iterator[Notice]:
    """Report a tensor that lost precision in 32-bit words, or compression that leaves mostly rounding error."""
    count, sums = len(total.survivors), [total.sum_D[tensor] for tensor in narrow.list_tensors()]
    steps_T = 1 / np.array(narrow.list_scales(total.ranges, session.num_sites))
    norms_T = np.sqrt([np.einsum("c,c", sum_C, sum_C) for sum_C in sums]) / total.scale
    if narrow.bits == EXACT_BITS:
        bounds_T = np.sqrt(count * np.array(narrow.tensor_sizes)) / 2 * steps_T
        if (bounds_T > TOLERANCE * np.maximum(norms_T, 2.0**MIN_EXPONENT)).any():
            yield Notice(
                "secagg_rounding",
                f"secure aggregation's rounding error may exceed {TOLERANCE:.0%} of a tensor's aggregate, because the "
                "updates nearly cancel, or a site with much larger values dropped out after it voted on the ranges",
            )
        return
    # Zeros are exact, so a bound would be far too high for sparse updates. Other values have a variance of 1/6 step².
    error = math.sqrt(count / 6 * np.dot([np.count_nonzero(sum_C) for sum_C in sums], steps_T**2))
    if error > COMPRESSED_TOLERANCE * (norm := float(np.linalg.norm(norms_T))):
        fix = 'set compression.name = "bf16"' if narrow.bits == 8 else "remove compression.name"
        if plan.adapts_words and narrow.bits == 8:
            fix = "later rounds use at least 16 bits"
        yield Notice(
            "secagg_rounding",
            f"with {narrow.bits}-bit masked words, the rounding error is about {min(error / norm, 1):.0%} of the "
            f"aggregate's norm; {fix}",
        )


def _bound_rounding_error(session: SessionDescriptor, total: UnmaskedSum) -> float:
    """Bound the root mean square of the mean's L2 error: each rounding has a variance of at most 1/4 step²."""
    count = len(total.survivors)
    weight = max(total.total_weight, count)
    return math.sqrt(count * session.num_coordinates) / (2 * total.scale * weight)


def _suggest_precision(plan: Plan) -> str:
    fix = "set secure.clip_norm just above the norm of the updates"
    if is_example_weighted(plan):
        fix += " and aggregator.max_examples to the size of the largest site"
    return fix


def _report_limit(plan: Plan, limit: Limit) -> Notice:
    secure = plan.secure
    if limit is Limit.RANGE:
        return Notice(
            "secagg_saturated",
            "at least one site reduced values that were too large for secure aggregation's integer range; "
            "unless training diverges, set secure.clip_norm above the norm of the updates",
        )
    if limit is Limit.CLIP_NORM:
        bound = "the largest_clip_norm of its own policy"
        if secure.explicit_clip_norm is not None:
            bound = f"norm {secure.clip_norm:g}; raise secure.clip_norm or leave it out"
        return Notice("secagg_clipped", f"at least one site clipped its update to {bound}")
    return _report_max_examples(plan)


def _report_max_examples(plan: Plan) -> Notice:
    return Notice(
        "weight_capped",
        f"at least one site's weight was capped at {plan.aggregator.max_examples:,} examples; "
        "raise aggregator.max_examples",
    )
