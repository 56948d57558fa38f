"""The protocol and the link for which the server has the members choose their circuits."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.mpc.steps import saves_steps
from foedus.privacy.committee.network import TYPICAL_LINK
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.protos.messages import Hello, TimedTransfer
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


@pytest.mark.parametrize(("announced", "expected"), [((4, 2, 3), 2), ((4, 3, 4), 3), ((4, 4, 4), 4), ((9, 9, 9), 4)])
def test_a_job_has_the_protocol_of_its_oldest_member(announced, expected):
    local = LocalCommittee(4)
    job = local.create_job(local.describe(AggregatorPlan(name="median"), create_layout([1])), [])
    hellos = (Hello("", (), 0.0, committee_version=version) for version in announced)
    sessions = {f"site-{index}": SimpleNamespace(hello=hello) for index, hello in enumerate(hellos)}
    fitted = fit_to_network(SimpleNamespace(sessions=sessions, links=LinkMonitor(float)), replace(job, version=2))
    decoded = CommitteeJob.from_bytes(fitted.to_bytes())
    assert decoded.version == expected
    assert saves_steps(decoded.circuit_pace) == (expected == 4)
