"""The choice of connections from a link's measured rate and round trip."""

import asyncio

import pytest
from foedus.protos import striping
from foedus.protos.link import MAX_UPLOAD_STREAMS, AdaptiveChannel, LinkEstimate


@pytest.mark.parametrize(
    ("round_trip", "mbits", "streams", "wide"),
    [
        (0.001, 10_000, 1, False),  # a local network
        (0.6, 0.5, 1, False),
        (0.1, 20, 1, False),
        (30.0, 5, 1, False),  # a busy server on a slow link
        (0.1, 100, 3, False),
        (0.1, 1000, 24, True),
        (0.3, 2000, MAX_UPLOAD_STREAMS, True),
    ],
)
def test_further_connections_are_planned_only_for_long_fast_links(round_trip, mbits, streams, wide):
    estimate, seconds = LinkEstimate(), 8e8 / (mbits * 1e6)
    estimate.record_round_trip(round_trip)
    estimate.record_round_trip(round_trip + 1)
    estimate.record_upload(10**8, seconds + round_trip)
    estimate.record_download(10**8, seconds)
    assert (estimate.plan_upload(), estimate.wide_downloads) == (streams, wide)


@pytest.mark.parametrize(("bytes_per_second", "grows"), [(60_000, False), (2_000_000, False), (18_000_000, True)])
async def test_upload_requests_stripes_only_if_its_window_is_full(monkeypatch, bytes_per_second, grows):
    """The first two windows leave at once on any link, which must not pass for a high rate."""
    now, requested, sent = 0.0, [], 0
    channel = AdaptiveChannel(lambda _: None)
    channel.estimate.record_round_trip(0.1)

    def read(_offset, next_bytes):
        for _ in range(60):
            yield bytes(next_bytes())

    with monkeypatch.context() as patch:
        patch.setattr(striping, "time", type("Clock", (), {"monotonic": staticmethod(lambda: now)}))
        patch.setattr(striping.UploadSender, "open_stripes", lambda _, count: requested.append(count))
        sender = striping.UploadSender(channel, 10**8, read, lambda _: None)
        sender.start(0)
        async for message in sender.messages():
            sent += len(message)
            now = max(0, sent - striping.IN_FLIGHT_BYTES) / bytes_per_second
            await asyncio.sleep(0)
    assert bool(requested) == grows
