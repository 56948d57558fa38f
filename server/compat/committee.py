"""The sites that are too old for a committee round."""

from __future__ import annotations

from collections.abc import Collection

from ...plan import AGREEMENT, AggregatorPlan
from ...privacy.committee.limits import is_weighted
from ...privacy.committee.protocol.job import CHECKED_VERSION
from ...protos.features import find_rule_level
from ..federation import Federation


def find_lowest_version(rule: AggregatorPlan | None) -> int:
    """Return the lowest version of the protocol that supports a rule, or any rule for None."""
    return CHECKED_VERSION if rule is not None and is_weighted(rule) else 1


def is_outdated(fed: Federation, site: str, rule: AggregatorPlan | None = None) -> bool:
    """Return whether a connected site runs a release that cannot take part in committee rounds with this rule."""
    if rule is not None and fed.sessions.get_level(site) < find_rule_level(rule):
        return True
    session = fed.sessions.get(site)
    return session is not None and session.hello.committee_version < find_lowest_version(rule)


def describe_outdated(fed: Federation, sites: Collection[str], rule: AggregatorPlan) -> str:
    """Name the sites that must upgrade to contribute, or return "" if there are none."""
    outdated = ", ".join(sorted(site for site in sites if is_outdated(fed, site, rule)))
    if outdated and rule.name == AGREEMENT:
        return (
            f"not eligible until they upgrade to a foedus with this version of the rule {AGREEMENT}: {outdated} "
            '("robust" selects an earlier rule if they are connected at submission)'
        )
    if not (outdated and is_weighted(rule)):
        return outdated and f"not eligible until they upgrade to a foedus with committee aggregation: {outdated}"
    return (
        f"not eligible until they upgrade to a foedus whose committee supports the geometric median, nnm and "
        f'clip_norm: {outdated} (sites of release 0.2.0 can run aggregator.name = "trimmed-mean")'
    )
