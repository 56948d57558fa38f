"""The link for which the server has the members choose their circuits."""

from types import SimpleNamespace

import pytest
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.network import TYPICAL_LINK
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.protos.messages import TimedTransfer
from foedus.server.flow_control.links import LinkMonitor
from foedus.server.protection.committee.network import find_slowest_link, fit_to_network
from local_committee import LocalCommittee, create_layout


def test_the_slowest_member_counts():
    links = LinkMonitor(iter([0, 0.01, 1, 1.2, 2, 2.9]).__next__)
    assert find_slowest_link(links, "ab") == TYPICAL_LINK
    for site, rate in (("a", 10**6), ("b", 10**7), ("other", 10**3)):
        with links.measure_upload(site) as count:
            count(64)
        links.record(site, "down", TimedTransfer(rate, 1.0))
    links.record("a", "down", TimedTransfer(10**6, 4.0))  # one of four parallel downloads
    link = find_slowest_link(links, ["a", "b", "@server"])
    assert (link.bytes_per_second, link.round_trip_seconds) == pytest.approx((1e6, 0.2))


def test_a_job_carries_the_pace_of_its_members_links():
    local = LocalCommittee(4)
    job = local.create_job(local.describe(AggregatorPlan(name="median"), create_layout([1])), [])
    links = LinkMonitor(float)
    links.record("site-2", "down", TimedTransfer(10**5, 1.0))
    decoded = CommitteeJob.from_bytes(fit_to_network(SimpleNamespace(links=links), job).to_bytes())
    assert decoded.pace == find_slowest_link(links, ["site-2"]).pace != job.pace
