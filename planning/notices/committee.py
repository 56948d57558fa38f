"""Notices that state whom the committee trusts, what it reveals and which settings it ignores."""

from __future__ import annotations

from collections.abc import Iterator

from ...committee.limits import (
    DISTANCE_RULES,
    TRUST_MODEL,
    count_coordinate_sources,
    describe_unchanged_share,
    find_exposure,
)
from ...committee.planning import count_lowest_quorum
from ...core.notice import Notice
from ...plan import Plan, SecureAggregation

_POOLING_KEYS = ("colluders", "min_honest")  # of [secure]; they apply to masked evaluation metrics


def describe_committee(plan: Plan) -> Iterator[Notice]:
    """Yield what the server and the members learn, and the trust model."""
    distances = ""
    if plan.aggregator.name in DISTANCE_RULES:
        distances = " The server and the members also learn the distances between the updates, and which are selected."
    yield Notice(
        "committee_protected",
        f"Four committee members compute {plan.aggregator.name} on secret shares of the updates. The server learns the "
        f"result and each tensor's range, to a power of two.{distances}",
        "info",
    )
    yield Notice("committee_trust", TRUST_MODEL)
    if keys := list_ignored_keys(plan):
        text = f"The committee ignores {', '.join(f'secure.{key}' for key in keys)}."
        if "clip_norm" in keys:
            text += " Updates are not clipped to a norm."
        yield Notice("committee_ignored_keys", text)


def list_ignored_keys(plan: Plan) -> list[str]:
    """Return the keys that a committee plan sets in ``[secure]`` to no effect."""
    secure, defaults = plan.secure, SecureAggregation()
    used = {"min_sites", *(_POOLING_KEYS if plan.evaluation.protection == "masks" else ())}
    stated = secure.model_fields_set.intersection(secure.adaptive_keys)  # serialization marks all other keys as set
    return [key for key, value in secure if key not in used and (key in stated or value != getattr(defaults, key))]


def check_exposure(plan: Plan, num_sites: int) -> Iterator[Notice]:
    """Warn if a committee's result can expose a site, in a federation of ``num_sites`` sites (0 if unknown)."""
    if plan.protection != "committee":
        return
    if (exposure := find_exposure(plan.aggregator, count_lowest_quorum(plan), num_sites or None)) is None:
        if num_sources := count_coordinate_sources(plan.aggregator, count_lowest_quorum(plan)):
            text = f"Without naming the site, {describe_unchanged_share(plan.aggregator, num_sources)}."
            yield Notice("committee_coordinates", text, "info")
        return
    text = f"The result can expose a site: {exposure.reason}."
    if plan.example_privacy is not None:
        yield Notice("committee_exposure", f"{text} DP-SGD still protects that site's records.", "info")
        return
    text += (
        " A site that requires secure aggregation refuses such a round unless its policy consents or it uses DP-SGD."
    )
    quorums = range(count_lowest_quorum(plan) + 1, num_sites + 1)
    if safe := next((n for n in quorums if find_exposure(plan.aggregator, n, num_sites) is None), None):
        text += f" Rounds of at least {safe} updates avoid this (cohort.quorum)."
    yield Notice("committee_exposure", text)
