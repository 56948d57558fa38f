"""The limits that a site signs into its upload, and the check of a job's admitted uploads against them.

Sites, members, the server and the planner all use this check. In formulas, n is the number of admitted uploads.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple, dataclass

from ...plan import AGREEMENT, DEFAULT_MIN_SITES, AggregatorPlan
from .limits import (
    MAX_EXPOSING_SOURCES,
    MIN_AVERAGED,
    count_defaults_allowed,
    count_selected,
    count_tolerated,
    describe_unequal_weights,
    is_weighted,
)

MAX_UPLOADS = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """The public counts that determine how many updates a result covers.

    Attributes:
        roster_size: Number of sites on the operator's roster.
        num_missing: Number of public defaults that replace missing updates.
        num_dropped: Number of uploads that the members found invalid. Each lowers f by one.
        num_unranged: Number of admitted uploads whose sites had no part in the ranges. They can saturate at a known
            value, and so hide nothing.
    """

    aggregator: AggregatorPlan
    roster_size: int
    num_admitted: int
    num_missing: int = 0
    num_dropped: int = 0
    num_unranged: int = 0


@dataclass(frozen=True, slots=True)
class UploadLimits:
    """The conditions under which an upload may enter a result. The defaults set none.

    Attributes:
        min_uploads: Minimum number of admitted uploads.
        min_honest: Minimum number of admitted uploads besides those of the assumed colluders.
        colluding_percent: Share of the sites that is assumed to collude with the server. See ``count_colluders``.
        min_colluders: Number of colluders to assume in any case.
        forbids_exposure: Whether ``min_honest`` also applies to the updates that the rule selects, and the result must
            not show a third of a site's coordinates to the colluders, nor weight the updates unequally.
        allows_weights: With ``forbids_exposure``, accept unequal weights within the cap of ``find_weight_rank``.
    """

    min_uploads: int = 0
    min_honest: int = 0
    colluding_percent: int = 0
    min_colluders: int = 0
    forbids_exposure: bool = False
    allows_weights: bool = False

    def count_colluders(self, inputs: Inputs) -> int:
        """Return the number of admitted uploads that are assumed to come from colluders.

        The server picks the uploads, so it can include every colluder on the roster. The roster counts for at most
        twice the uploads, since a large federation could otherwise never sample a cohort.
        """
        n, percent = inputs.num_admitted, self.colluding_percent
        return max(self.min_colluders, -(-n * percent // 100), min(inputs.roster_size, 2 * n) * percent // 100)

    def find_violation(self, inputs: Inputs) -> str | None:
        """Return how a result on these inputs breaks the limits, as a clause for messages, or None."""
        count, colluders = inputs.num_admitted - inputs.num_unranged, self.count_colluders(inputs)
        if count < self.min_uploads:
            return f"the result would cover {count} updates, but the site requires {self.min_uploads}"
        if self.min_honest and count - colluders < self.min_honest:
            return (
                f"the result would cover {count} updates, but the site requires {self.min_honest} besides those of "
                f"{_format_colluders(colluders)}"
            )
        return self._find_exposure(inputs, colluders) if self.forbids_exposure else None

    def find_weight_rank(self, inputs: Inputs) -> int:
        """Return the r such that the upload may have ``MAX_WEIGHT_RATIO`` times the r-th largest weight, or 0 for any.

        At least r - 1 other updates then have a comparable weight, of which the colluders know only some.

        The rank ignores ``num_unranged``. The lock does not cover that count, so the server could vary it to get two
        sums of the same uploads.
        """
        if not self.forbids_exposure:
            return 0
        return max(MIN_AVERAGED, self.count_colluders(inputs) + max(2, self.min_honest))

    def _find_exposure(self, inputs: Inputs, colluders: int) -> str | None:
        """Assume that the rule keeps the colluders' values, which they achieve by sending central ones."""
        rule, total = inputs.aggregator, inputs.num_admitted + inputs.num_missing
        f = count_tolerated(rule, total) if rule.f is None else max(0, rule.f - inputs.num_dropped)
        known = colluders + inputs.num_unranged
        selected = count_selected(rule, total, f)
        if selected is None:
            num_sources, num_averaged = inputs.num_admitted, total - 2 * f - inputs.num_missing
        else:
            selected = min(selected, inputs.num_admitted)
            num_sources, num_averaged = selected, selected - 2 * f * (rule.name == "bulyan")
        if rule.name == "median":
            num_averaged = 2 - total % 2 - inputs.num_missing
        what = f"{rule.name} with {inputs.num_admitted} updates"
        if num_sources <= 1:
            return f"the result of {what} is one site's whole update"
        if num_sources < (needed := max(MIN_AVERAGED, known + self.min_honest)):
            return (
                f"{what} selects {num_sources}, but the site requires {needed}, because it assumes "
                f"{_format_colluders(colluders)}"
            )
        if num_averaged - known <= 1 and (honest := num_sources - known) <= MAX_EXPOSING_SOURCES:
            helped = f", with the help of {_format_colluders(colluders)}" * (num_averaged > 1)
            return f"{what} can show about 1/{honest} of a contributing site's coordinates unchanged{helped}"
        return self._check_weights(inputs) if is_weighted(rule) else None

    def _check_weights(self, inputs: Inputs) -> str | None:
        if not self.allows_weights or inputs.aggregator.name == AGREEMENT:  # no cap hides what that rule opens
            return describe_unequal_weights(inputs.aggregator)
        if inputs.num_unranged:  # the cap would count it among the updates that hide this one
            return "the weighted sum would include an update that had no part in the ranges"
        return None


def merge_limits(all_limits: Iterable[UploadLimits]) -> UploadLimits:
    """Return limits that imply all the given ones. Counts that no round can reach are capped, to fit a header."""
    merged = (UploadLimits(), *all_limits)
    fields = zip(*(astuple(limits)[:4] for limits in merged), strict=True)
    min_uploads, min_honest, percent, min_colluders = (min(max(each), MAX_UPLOADS + 1) for each in fields)
    allows = [limits.allows_weights for limits in merged if limits.forbids_exposure]
    return UploadLimits(min_uploads, min_honest, percent, min_colluders, bool(allows), bool(allows) and all(allows))


# What a site signs that requires secure aggregation and sets nothing else.
STRICT_UPLOAD_LIMITS = UploadLimits(DEFAULT_MIN_SITES, min_honest=3, colluding_percent=20, forbids_exposure=True)


@dataclass(frozen=True, slots=True)
class RoundShape:
    """The parameters of a round that are known before any site uploads.

    Attributes:
        quorum: ``RoundDescriptor.min_updates``.
        cohort_size: Number of sites that may upload.
    """

    aggregator: AggregatorPlan
    quorum: int
    cohort_size: int
    roster_size: int

    def count_needed(self, limits: UploadLimits) -> int | None:
        """Return the fewest valid uploads that meet the limits, or None if the cohort is too small."""
        fewest = self.quorum - count_defaults_allowed(self.aggregator, self.quorum)
        return self._find_first(limits, range(fewest, min(self.cohort_size, MAX_UPLOADS) + 1))

    def find_obstacle(self, limits: UploadLimits) -> str | None:
        """Return why no such round can meet the limits and which cohort would, or None if one can."""
        if self.count_needed(limits) is not None:
            return None
        size = min(self.cohort_size, MAX_UPLOADS)
        violation = limits.find_violation(self._describe(size)) or f"the round has only {size} sites"
        enough = self.count_enough(limits)
        return violation if enough is None else f"{violation} (rounds of {enough} sites avoid this)"

    def count_enough(self, limits: UploadLimits) -> int | None:
        """Return the smallest larger cohort that meets the limits, or None if there is none."""
        return self._find_first(limits, range(self.cohort_size + 1, MAX_UPLOADS + 1))

    def _find_first(self, limits: UploadLimits, counts: Iterable[int]) -> int | None:
        return next((n for n in counts if limits.find_violation(self._describe(n)) is None), None)

    def _describe(self, n: int) -> Inputs:
        roster_size, num_missing = max(n, self.roster_size), max(0, self.quorum - n)
        return Inputs(aggregator=self.aggregator, roster_size=roster_size, num_admitted=n, num_missing=num_missing)


def _format_colluders(count: int) -> str:
    return f"{count} colluding site{'s' * (count != 1)}"
