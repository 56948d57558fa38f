"""The exposures of a noisy update that a site's administrator can accept for one study, by approving it."""

from __future__ import annotations

import math

from ..plan import Plan
from ..privacy.secagg.parameters.descriptor import Mode
from .consents import GOSSIP, MIXED_MODELS
from .requirements import Requirements


def list_exposures(site: Requirements, plan: Plan) -> dict[str, str]:
    """Return the exposures that a plan needs beyond the site's policy, and that an approval may accept.

    The site's own noise must protect the update, and no limit that the site has set may depend on hiding it.

    Returns:
        A statement of who can read the update, by the name under which the record of studies stores the consent.
    """
    if not site.approves_studies or not plan.trains:
        return {}
    if site.states_hiding or not _has_own_noise(site, plan):
        return {}
    if plan.gossip is not None:
        if site.allows_mode("none") and site.has_peers:
            return {}
        return {GOSSIP: _describe_gossip(plan.gossip.mixing)}
    if plan.buffer is None or not plan.mode.hides_updates:
        return {}
    if site.for_updates(Mode.MASKS).mixed_models:
        return {}
    text = "A malicious server alone can read this site's noisy update, because the run is asynchronous."
    return {MIXED_MODELS.key: text}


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
