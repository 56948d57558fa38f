"""The link for which the server has the members choose their circuits."""

import pytest
from foedus.privacy.committee.network import TYPICAL_LINK
from foedus.protos.messages import TimedTransfer
from foedus.server.flow_control.links import LinkMonitor
from foedus.server.protection.committee.network import find_slowest_link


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
