"""Selection of a job's circuits, from the members' measured links."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ....privacy.committee.network import TYPICAL_LINK, SiteLink
from ....privacy.committee.protocol.job import CommitteeJob
from ...federation import Federation
from ...flow_control.links import LinkMonitor


def fit_to_network(fed: Federation, job: CommitteeJob) -> CommitteeJob:
    """Return the job with the pace of its slowest member's link."""
    return replace(job, pace=find_slowest_link(fed.links, [record.site for record in job.records]).pace)


def find_slowest_link(links: LinkMonitor, members: Iterable[str]) -> SiteLink:
    """Return the lowest throughput and the longest round trip that transfers have shown, or else typical ones."""
    rates, round_trips = [], []
    for name in members:
        for measured in (links.list_throughputs(name, "up"), links.list_throughputs(name, "down")):
            if measured:
                rates.append(max(measured))  # a transfer that shared the link understates it
        round_trip = links.get_round_trip(name)
        if round_trip is not None:
            round_trips.append(round_trip)
    rate = min(rates, default=TYPICAL_LINK.bytes_per_second)
    return SiteLink(rate, max(round_trips, default=TYPICAL_LINK.round_trip_seconds))
