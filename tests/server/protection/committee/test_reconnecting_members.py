"""The server's state of a job whose members reconnect."""

from types import SimpleNamespace

import numpy as np
import pytest
from foedus.errors import AccessDenied, ConnectionFailed
from foedus.plan import AggregatorPlan
from foedus.protos.v1.committee_pb2 import JobEvent
from foedus.server.protection.committee.jobs import drop_disconnected
from foedus.server.secagg_state.committee_relay import RunningJob
from local_committee import LocalCommittee, create_layout


@pytest.fixture
def running(tmp_path):
    sites = LocalCommittee(4)
    descriptor = sites.describe(AggregatorPlan(name="trimmed-mean", f=1), create_layout([1]))
    headers = [sites.upload(descriptor, site, np.ones(1, np.float32)) for site in range(4)]
    job = sites.create_job(descriptor, headers)
    return RunningJob(job, {header.sha256.hex(): tmp_path for header in headers}, tmp_path)


def test_a_new_stream_gets_the_missed_events_and_outlives_the_old_one(running):
    member = running.members[0]
    old = running.attach(member, 7)
    for each in running.members:
        running.mark_prepared(each)
    running.mark_absent(running.members[2], "refused")
    member.output_bytes = 5
    new = running.attach(member, 7)
    running.detach(member, old)
    assert member.attending
    assert [new.get_nowait() for _ in range(3)] == [JobEvent(resume_offset=5), JobEvent(start=True), JobEvent(lost=2)]


def test_a_restarted_member_cannot_rejoin_its_job(running):
    member = running.members[0]
    running.attach(member, 7)
    with pytest.raises(AccessDenied):
        running.attach(member, 8)
    with pytest.raises(AccessDenied):
        running.claim_link(member, 1)
    assert member.absence.endswith("was restarted")


def test_only_a_member_that_stays_disconnected_is_absent(running):
    for member in running.members:
        running.detach(member, running.attach(member, 7))
    running.attach(running.members[0], 7)
    fed = SimpleNamespace(clock=SimpleNamespace(monotonic=lambda: 46))
    drop_disconnected(fed, running, dict(zip(running.members, (0, 0, 2, 2), strict=True)), 45)
    assert [member.ended for member in running.members] == [False, True, False, False]


async def test_a_replaced_link_breaks_at_the_peer_and_keeps_no_frames(running):
    one, other = running.members[:2]
    await running.claim_link(one, 1).send(b"old")
    old = running.claim_link(other, 0)
    await running.claim_link(one, 1).send(b"new")
    with pytest.raises(ConnectionFailed):
        await old.receive()
    assert await running.claim_link(other, 0).receive() == b"new"
