"""Notices about a committee round's quantisation ranges and missing updates."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from ....models.layout import Layout, Role
from ....plan import Plan
from ....privacy.committee.limits import DISTANCE_RULES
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
            effect = (
                f"The distances were measured after clipping, so {rule} may select other updates than it would in a "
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


def _name_tensors(layout: Layout, indices: Sequence[int]) -> str:
    tensors = (*layout.of(Role.TRAINABLE), *layout.of(Role.BUFFER))
    names = ", ".join(repr(tensors[index].name) for index in indices[:MAX_NAMED])
    return f"{names} and {len(indices) - MAX_NAMED} more tensors" if len(indices) > MAX_NAMED else names
