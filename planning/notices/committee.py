"""Notices that state whom the committee trusts and what it reveals."""

from __future__ import annotations

from collections.abc import Iterator

from ...core.notice import Notice
from ...plan import AGREEMENT, Plan
from ...privacy.committee.limits import (
    MAX_WEIGHT_RATIO,
    TRUST_MODEL,
    count_coordinate_sources,
    describe_opened,
    describe_unchanged_share,
    describe_unequal_weights,
    find_exposure,
    is_large_enough,
    is_weighted,
    resolve_quorum,
)
from ...privacy.committee.planning import count_lowest_quorum
from ...privacy.committee.upload_limits import STRICT_UPLOAD_LIMITS, RoundShape


def describe_committee(plan: Plan) -> Iterator[Notice]:
    """Yield what the server and the members learn, and the trust model."""
    opened = describe_opened(plan.aggregator)
    distances = opened and f" The server and the members also learn {opened}."
    yield Notice(
        "committee_protected",
        f"Four committee members compute {plan.aggregator.name} on secret shares of the updates. The server learns the "
        f"result and each tensor's range, to a power of two.{distances}",
        "info",
    )
    yield Notice("committee_trust", TRUST_MODEL, "info")


def _check_strict_uploads(plan: Plan, num_sites: int) -> Iterator[Notice]:
    """Say if the limits of strict sites need more uploads than the quorum of a full cohort."""
    size = min(num_sites, plan.cohort.count or num_sites)
    if not size or plan.buffer is not None or plan.example_privacy is not None:
        return
    quorum = resolve_quorum(plan, size)
    needed = RoundShape(plan.aggregator, quorum, size, num_sites).count_needed(STRICT_UPLOAD_LIMITS)
    if needed is not None and needed > quorum:
        text = (
            f"A site that requires secure aggregation needs {needed} uploads in a round, although the quorum is "
            f"{quorum}. With fewer, the round leaves it out or waits; a further site or DP-SGD avoids that."
        )
        yield Notice("committee_strict_uploads", text, "info")


def check_exposure(plan: Plan, num_sites: int) -> Iterator[Notice]:
    """Warn if a committee's result can expose a site, in a federation of ``num_sites`` sites (0 if unknown)."""
    if plan.protection != "committee":
        return
    yield from _check_strict_uploads(plan, num_sites)
    if plan.aggregator.name == AGREEMENT:
        text = (
            f"The rule {describe_unequal_weights(plan.aggregator)}. A site that requires secure aggregation takes part "
            "only with DP-SGD, whose ε covers this, or with committee.allow_exposure."
        )
        yield Notice("committee_unequal_weights", text, "info")
    elif is_weighted(plan.aggregator):
        text = (
            f"The rule {describe_unequal_weights(plan.aggregator)}. One update can also get most of the weight. A site "
            "that requires secure aggregation takes part only with DP-SGD, its consent to this study, "
            f"committee.allow_exposure or committee.allow_unequal_weights. The last caps its weight at "
            f"{MAX_WEIGHT_RATIO} times that of the sites that hide it."
        )
        yield Notice("committee_unequal_weights", text, "info")
    exposure = find_exposure(plan.aggregator, count_lowest_quorum(plan), num_sites or None)
    if exposure is None or exposure.kind == "weights":
        if num_sources := count_coordinate_sources(plan.aggregator, count_lowest_quorum(plan)):
            text = f"Without naming the site, {describe_unchanged_share(plan.aggregator, num_sources)}."
            yield Notice("committee_coordinates", text, "info")
        return
    text = f"The result can expose a site: {exposure.reason}."
    if plan.example_privacy is not None:
        yield Notice("committee_exposure", f"{text} DP-SGD still protects that site's records.", "info")
        return
    text += " A site that requires secure aggregation stays out of such a result unless it consents or uses DP-SGD."
    quorums = range(count_lowest_quorum(plan) + 1, num_sites + 1)
    if safe := next((n for n in quorums if is_large_enough(plan.aggregator, n, num_sites)), None):
        text += f" Rounds of at least {safe} updates avoid this (cohort.quorum)."
    yield Notice("committee_exposure", text)
