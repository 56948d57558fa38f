"""The exposures of an update that a site's administrator can accept for one study, by approving it."""

from __future__ import annotations

import math

from ..errors import SiteVeto
from ..plan import Plan
from ..privacy.committee.upload_limits import RoundShape
from .consents import GOSSIP, MIXED_MODELS, NO_DP, PLAIN
from .outline import NOMINAL_LAYOUT, outline_cohort
from .requirements import Requirements

_REVEALS_RECORDS = "This study has no differential privacy, so its model can reveal this site's records."
_SERVER_READS = (
    "The server sees this site's noisy update, because the study has no secure aggregation. "
    "It also learns this site's exact size."
)
_READERS = {
    "masks": "A sum can have as few as three updates, so two other sites together can read this site's update.",
    "committee": "Any two committee members together can read this site's update, and the server may be one of them. "
    "The rule's result, which the server and all sites get, can also show part or all of it.",
}


def list_exposures(site: Requirements, plan: Plan, num_sites: int = 0) -> dict[str, str]:
    """Return the exposures that a plan needs beyond the site's policy, and that an approval may accept.

    No limit that the site has set may depend on hiding the update. A false ``num_sites`` is harmless: the site then
    either asks its administrator needlessly, or keeps its default limits.

    Returns:
        A statement of who can read the update, by the name under which the record of studies stores the consent.
    """
    if not site.approves_studies or not plan.trains:
        return {}
    if site.states_hiding:
        return {}
    if _needs_consent_without_dp(site, plan, num_sites):
        return {NO_DP: f"{_REVEALS_RECORDS} {_READERS[plan.protection]}"}
    if not _has_own_noise(site, plan):
        return {}
    if plan.gossip is not None:
        if site.allows_mode("none") and site.has_peers:
            return {}
        return {GOSSIP: _describe_gossip(plan.gossip.mixing)}
    if not plan.mode.hides_updates:
        return _list_plain(site, plan)
    if plan.buffer is None:
        return {}
    if site.for_updates().mixed_models:
        return {}
    text = "A malicious server alone can read this site's noisy update, because the run is asynchronous."
    return {MIXED_MODELS.key: text}


def _list_plain(site: Requirements, plan: Plan) -> dict[str, str]:
    """Return the exposure of a noisy update to the server. A site that refuses small noisy sums refuses this too."""
    if site.allows_mode("none") or not site.small_sums:
        return {}
    if plan.split is not None:
        return {}
    return {PLAIN: _SERVER_READS}


def _needs_consent_without_dp(site: Requirements, plan: Plan, num_sites: int) -> bool:
    """Return whether only a strict site's defaults stand against the rounds of a plan without DP."""
    if not site.is_strict or site.has_budget or site.limits_exposure:
        return False
    if plan.privacy is not None or plan.noises_sum or plan.coordinator != "synchronous":
        return False
    if plan.protection not in _READERS or not site.allows_mode(plan.protection):
        return False
    outline = outline_cohort(plan, num_sites, NOMINAL_LAYOUT)
    if plan.protection == "masks":
        return outline.num_invited < site.secure.min_sites
    shape = RoundShape(plan.aggregator, outline.quorum, outline.num_invited, outline.num_sites)
    try:
        site.choose_upload_limits(shape, None, lambda: None)
    except SiteVeto:
        return True
    return False


def _has_own_noise(site: Requirements, plan: Plan) -> bool:
    privacy = plan.example_privacy
    if privacy is None or plan.shares_noise:
        return False
    epsilon = math.inf
    if privacy.target_epsilon is not None and privacy.delta <= site.delta:
        epsilon = privacy.target_epsilon
    return site.trusts_own_noise(epsilon)


def _describe_gossip(mixing: str) -> str:
    text = "Any one peer on the roster can read this site's noisy model, because gossip sends it without masks."
    if mixing == "masked":
        text = (
            "Peers on the roster read means of three or more noisy models, from which a malicious peer can "
            "approximate this site's."
        )
    return f"{text} The server and the leader of a merge learn this site's exact size."
