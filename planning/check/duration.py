"""An estimate of a round's time on given links, without training, evaluation or retries."""

from __future__ import annotations

from typing import Final

from ...privacy.committee.network import SiteLink
from ..outline import RoundOutline
from .traffic import estimate_committee_traffic, estimate_round_traffic

# The sequential round trips between a site and the server. Each stage of a committee adds those of its job.
_ROUND_TRIPS: Final = {"none": 3, "masks": 10, "committee": 1}
_STAGE_ROUND_TRIPS: Final = 6
_REQUEST_SECONDS: Final = 0.01  # for checking and storing the request of one round trip
_VALUE_SECONDS: Final = {"none": 2e-7, "masks": 5e-7, "committee": 5e-7}  # for encoding, hashing and storing a value


def estimate_round_seconds(outline: RoundOutline, link: SiteLink) -> float | None:
    """Return the time if every site has this link and the server's is no bottleneck, or None if it is not modelled."""
    plan = outline.plan
    if not plan.trains or plan.protection not in _ROUND_TRIPS:
        return None
    if plan.gossip is not None or plan.split is not None:
        return None
    traffic = estimate_round_traffic(outline, link)
    num_bytes, num_trips = traffic.site_sends + traffic.site_receives, _ROUND_TRIPS[plan.protection]
    seconds = outline.layout.num_trainable * _VALUE_SECONDS[plan.protection]
    if plan.protection == "committee":
        committee = estimate_committee_traffic(outline, link)
        num_bytes += committee.member_download + committee.member_output
        num_trips += committee.num_stages * _STAGE_ROUND_TRIPS
        seconds += committee.exchange_seconds
    return seconds + num_bytes / link.bytes_per_second + num_trips * (link.round_trip_seconds + _REQUEST_SECONDS)
